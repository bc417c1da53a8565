"""Trains and evaluates a program in worker processes, and compares it with its single-device run."""

import contextlib
import functools
import hashlib
import pathlib
import re
import sys
import traceback
from collections.abc import Iterator

import keras
import numpy as np
import tensorflow as tf

from tests.conformance.papers import catalog
from tests.conformance.papers.inputs import BATCH_SIZE, NUM_EXAMPLES, Inputs
from tests.conformance.places import PLACES
from tests.support.one_device import in_written_order
from tests.support.step_checks import recording_skips
from tfdist_ext import events
from tfdist_ext.testing import WorkerJobError, WorkerPool

ONE_DEVICE = "one device"
# Rounding in three float64 steps stays below 1e-11, and Adam can amplify that of a gradient that cancels to zero.
# A wrongly weighted example shows as 1e-4 or more. Values below the floor are compared absolutely.
TOLERANCE, SCALE_FLOOR = 1e-8, 1e-2


def state_of(model: keras.Model) -> dict[str, np.ndarray]:
    """Returns trainable and non-trainable weights, plain variables, and a summary of each optimizer that ran."""
    state = {
        f"weight {i} ({weight.name})": weight.numpy() for i, weight in enumerate(model.trainable_weights)
    }
    state |= {
        f"non-trainable weight {i}": weight.numpy() for i, weight in enumerate(model.non_trainable_weights)
    }
    # Keras numbers the default names of variables throughout the process.
    state = {re.sub(r"variable_\d+", "variable", key): value for key, value in state.items()}
    for name, value in sorted(vars(model).items()):
        if isinstance(value, tf.Variable):
            state[f"variable {name}"] = value.numpy()
        elif isinstance(value, keras.Optimizer) and value.iterations.numpy():
            state[f"{name} iterations"] = value.iterations.numpy()
            # Adam's updates hide a wrong scale of the gradients, but its moments do not.
            squares = sum(np.sum(np.square(slot.numpy())) for slot in value.variables if len(slot.shape))
            state[f"{name} slot norm"] = np.sqrt(squares)
    return state


def train_and_evaluate(name: str, layout: str) -> dict[str, np.ndarray]:
    place, drops = PLACES[layout], name in catalog.DROP_REMAINDER
    keras.backend.clear_session(free_memory=False)
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    keras.utils.set_random_seed(11)
    strategy = place.make()
    with place.scope(strategy):
        model, data = catalog.PROGRAMS[name](Inputs())
    examples = tf.data.Dataset.from_tensor_slices(data)
    if drops:
        # Layouts that take several smaller batches per step must drop the same examples.
        examples = examples.take(NUM_EXAMPLES - NUM_EXAMPLES % BATCH_SIZE)
    with in_written_order() if strategy is None else contextlib.nullcontext():
        batches = examples.batch(BATCH_SIZE // place.batches_a_step, drop_remainder=drops)
        history = model.fit(batches, shuffle=False, verbose=0).history
        logs = {f"training {key}": value for key, value in history.items()}
        if name not in catalog.TRAINING_ONLY:
            batches = examples.batch(BATCH_SIZE, drop_remainder=drops)
            evaluation = model.evaluate(batches, return_dict=True, verbose=0)
            logs |= {f"evaluation {key}": value for key, value in evaluation.items()}
    return {key: np.asarray(value, "float64") for key, value in (state_of(model) | logs).items()}


def summary_of(error: Exception) -> str:
    """Returns the first line of an error, without the preambles that AutoGraph, Keras and TensorFlow add."""
    lines = [line.strip() for line in re.sub(r"\x1b\[\d+m", "", str(error)).splitlines() if line.strip()] or [
        ""
    ]
    if lines[0].startswith("in user code"):
        lines = lines[next((i for i, line in enumerate(lines) if re.match(r"[\w.]+: ", line)), 0) :]
    elif lines[0].startswith("Graph execution error"):
        lines = lines[-2:]
    lines = [line for line in lines if "Exception encountered when calling" not in line] or lines
    return f"{type(error).__name__}: {lines[0].removeprefix(f'{type(error).__name__}: ')}"


def run_program(name: str, layout: str) -> dict:
    """Returns the values or the error of one worker, and its `step_planned` events."""
    planned = []
    listener = events.subscribe(lambda event, fields: event == "step_planned" and planned.append(fields))
    try:
        with recording_skips() as skips:
            result = {"values": train_and_evaluate(name, layout), "unchecked": skips}
    except Exception as error:  # The pool would replace a process whose function raises.
        result = {"error": summary_of(error), "traceback": traceback.format_exc()}
    finally:
        events.unsubscribe(listener)
    return result | {
        "planned": [fields["method"] for fields in planned],
        "serial": [f"{one['method']}: {one['reason']}" for one in planned if not one["data_parallel"]],
    }


def difference(found: dict[str, np.ndarray], expected: dict[str, np.ndarray]) -> str:
    """Describes the largest relative error above the tolerance, or returns an empty string."""
    if found.keys() != expected.keys():
        return f"only one run has {sorted(found.keys() ^ expected.keys())}"
    errors = {}
    for key, right in expected.items():
        if found[key].shape != right.shape:
            return f"shape {found[key].shape} instead of {right.shape} in {key}"
        error = np.abs(found[key] - right).max() / max(np.abs(right).max(), SCALE_FLOOR)
        if not error <= TOLERANCE:
            errors[key] = np.inf if np.isnan(error) else error
    if not errors:
        return ""
    worst = max(errors, key=errors.get)
    extent = (
        "logs only"
        if all(key.startswith(("training ", "evaluation ")) for key in errors)
        else "state differs"
    )
    return f"{errors[worst]:.1e} in {worst}; {extent}"


def fingerprint(name: str) -> str:
    """Returns a digest of the sources and versions that determine a single-device run."""
    modules = (
        catalog.PROGRAMS[name].__module__,
        "tests.conformance.papers.inputs",
        "tests.conformance.models.representations",
        __name__,
    )
    sources = [pathlib.Path(sys.modules[module].__file__) for module in modules]
    options = (
        name in catalog.DROP_REMAINDER,
        name in catalog.TRAINING_ONLY,
        keras.__version__,
        tf.__version__,
    )
    return hashlib.sha256(
        b"".join(map(pathlib.Path.read_bytes, sources)) + repr(options).encode()
    ).hexdigest()[:12]


class Runner:
    """Runs programs in reused processes, and computes each single-device reference once."""

    def __init__(self, pools: dict[str, WorkerPool], cache: pathlib.Path | None):
        self._pools, self._cache = pools, cache
        self.reference = functools.cache(self._reference)

    def run(self, name: str, layout: str) -> list[dict]:
        """Returns the result of each worker."""
        place = PLACES[layout]
        options = {"num_workers": place.num_workers, "devices": place.devices, "timeout_seconds": 120}
        try:
            return self._pools[layout].run(run_program, name=name, layout=layout, **options)
        except WorkerJobError as error:
            return [{"error": summary_of(error), "traceback": str(error), "planned": [], "serial": []}]

    def _reference(self, name: str) -> dict[str, np.ndarray]:
        path = self._cache and self._cache / f"{name}-{fingerprint(name)}.npz"
        if path and path.exists():
            with np.load(path, allow_pickle=False) as stored:
                return dict(stored)
        (result,) = self.run(name, ONE_DEVICE)
        assert "error" not in result, f"{name} fails on one device:\n{result['traceback']}"
        values = result["values"]
        assert all(np.isfinite(value).all() for value in values.values()), (
            f"{name} is not finite on one device."
        )
        assert any(value > 0 for key, value in values.items() if key.endswith("slot norm")), (
            f"{name} does not train."
        )
        if path:
            path.parent.mkdir(parents=True, exist_ok=True)
            np.savez(path, **values)
        return values


@contextlib.contextmanager
def runner(cache: pathlib.Path | None = None) -> Iterator[Runner]:
    """Yields a runner, which keeps references in the folder `cache` if one is given."""
    # A process that has started an in-process cluster keeps it, and the reference must never have seen a strategy.
    with contextlib.ExitStack() as stack:
        yield Runner(
            {layout: stack.enter_context(WorkerPool()) for layout in (ONE_DEVICE, *catalog.LAYOUTS)}, cache
        )
