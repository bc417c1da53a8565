"""Trains and evaluates a program in worker processes."""

import contextlib
import functools
from collections.abc import Callable, Iterator

import keras
import numpy as np
import tensorflow as tf

from tests.conformance.models import catalog
from tests.conformance.models.inputs import BATCH_SIZE, Inputs
from tests.conformance.places import PLACES
from tests.support.one_device import in_written_order
from tests.support.step_checks import recording_skips
from tfdist_ext import events
from tfdist_ext._src.parameter_server.program.undivided import DRAWS_IN_ORDER
from tfdist_ext.testing import WorkerPool


class EarlyWeights(keras.callbacks.Callback):
    """Keeps the weights after the first step; subclassed models have none before it."""

    weights = ()

    def on_train_batch_end(self, batch, logs=None):
        self.weights = self.weights or self.model.get_weights()


def run_program(name: str, layout: str) -> dict:
    """Returns the weights, optimizer state, logs and `step_planned` events of one worker."""
    place, program = PLACES[layout], catalog.load(name)
    keras.utils.set_random_seed(11)
    strategy = place.make()
    with place.scope(strategy):
        model, data = program(Inputs())
    examples = tf.data.Dataset.from_tensor_slices(data)
    planned, early = [], EarlyWeights()
    callbacks = [early] if strategy is None else []
    with contextlib.ExitStack() as stack:
        if strategy is None:
            stack.enter_context(in_written_order())
        unchecked = stack.enter_context(recording_skips())
        listener = events.subscribe(lambda event, fields: event == "step_planned" and planned.append(fields))
        stack.callback(events.unsubscribe, listener)
        batches = examples.batch(BATCH_SIZE // place.batches_a_step)
        history = model.fit(batches, epochs=2, callbacks=callbacks, shuffle=False, verbose=0).history
        evaluation = model.evaluate(examples.batch(BATCH_SIZE), return_dict=True, verbose=0)
    logs = {**history, **{f"evaluation {key}": value for key, value in evaluation.items()}}
    optimizers = [value for _, value in sorted(vars(model).items()) if isinstance(value, keras.Optimizer)]
    slots = [v.numpy() for one in optimizers if one.iterations.numpy() for v in one.variables if v.shape]
    return {
        "planned": [fields["method"] for fields in planned],
        "serial": [
            fields["reason"]
            for fields in planned
            if not fields["data_parallel"] and fields["reason"] != DRAWS_IN_ORDER
        ],
        "unchecked": unchecked,
        "early_weights": list(map(np.asarray, early.weights)),
        "weights": list(map(np.asarray, model.get_weights())),
        # Slots of variables that the step never trains are zero, and exist only under a strategy.
        "optimizer_norm": np.sqrt(sum(np.sum(np.square(slot, dtype="float64")) for slot in slots)).item(),
        "logs": {key: np.asarray(value) for key, value in logs.items()},
    }


@contextlib.contextmanager
def runner() -> Iterator[Callable[..., list[dict]]]:
    """Yields a function that returns each worker's result. It reuses processes and recent results."""
    # A process that has started an in-process cluster keeps it, and the reference must never have seen a strategy.
    with contextlib.ExitStack() as stack:
        pools = {layout: stack.enter_context(WorkerPool()) for layout in ("one device", *catalog.LAYOUTS)}

        @functools.lru_cache(maxsize=4)
        def run(name: str, layout: str) -> list[dict]:
            arguments = {"name": name, "layout": layout}
            return pools[layout].run(
                run_program, num_workers=PLACES[layout].num_workers, timeout_seconds=240, **arguments
            )

        yield run
