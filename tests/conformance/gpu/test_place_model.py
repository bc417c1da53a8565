"""A model from `place_model` equals one device, and keeps to its plan in memory and traffic."""

import os
import signal

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.jobs import Seen
from tests.conformance.gpu import placed_models
from tests.conformance.gpu.placed_models import BATCH_SIZE, NUM_ROWS, WIDTH
from tests.support.gpu_emulator import traffic
from tests.support.tiers import short
from tests.synchronous.mirrored.conftest import float64  # noqa: F401
from tfdist_ext import placement
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.usefixtures("float64")]

GPUS = ["GPU:0", "GPU:1"]


class Kill(traffic.OfStep):
    def on_train_batch_end(self, batch, logs=None):
        if os.environ.get("KILL_AT") == str(int(self.model.optimizer.iterations)):
            os.kill(os.getpid(), signal.SIGKILL)


def memory(kind):
    return np.array([tf.config.experimental.get_memory_info(gpu)[kind] for gpu in GPUS])


def train(kind, optimizer, folder, memory_bytes=None):
    """Trains for two epochs with checkpoints; on one device if there is no limit."""
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    keras.utils.set_random_seed(1)
    x, y = placed_models.data()
    if memory_bytes is None:
        model = placed_models.compiled(kind, optimizer)
    else:
        batch = x[:BATCH_SIZE], y[:BATCH_SIZE]
        model = placement.place_model(
            lambda: placed_models.compiled(kind, optimizer), batch, GPUS, memory_bytes
        )
    state = TrainingState(model, tf.data.Dataset.from_tensor_slices((x, y)).batch(BATCH_SIZE))
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(4), asynchronous=False)
    step, steps = Kill(1), Seen()
    callbacks = [manager.keras_callback(), step] if memory_bytes else []
    callbacks.append(steps)
    model.fit(state.dataset, epochs=2, shuffle=False, verbose=0, callbacks=callbacks)
    model.save_weights(f"{folder}.weights.h5")
    model.load_weights(f"{folder}.weights.h5")
    variables = [*model.weights, *(one for one in model.optimizer.variables if one.ndim)]
    values = [one.numpy() for one in variables]
    values += [np.array(model.evaluate(x, y, 7, verbose=0)), model.predict(x, 7, verbose=0)]
    if memory_bytes is None:
        return values
    report = placement.explain(model)
    for row in report.devices:
        held = sum(one.numpy().nbytes for one in variables if one.value.device.endswith(row.device))
        assert held == row.variable_bytes + row.slot_bytes, row
    return {
        "values": values,
        "steps": len(steps.batches),
        "state": {row.device: row.variable_bytes + row.slot_bytes for row in report.devices},
        "peaks": memory("peak"),
        "planned": report.cut_bytes,
        "copied": [event.bytes for event in step.events if event.kind.startswith("to ")],
    }


def assert_equal_one_device(result, kind, optimizer, folder):
    for value, expected in zip(result["values"], train(kind, optimizer, f"{folder}/one"), strict=True):
        np.testing.assert_allclose(value, expected, rtol=1e-8, atol=1e-10)


LIMITS = {
    ("ranker", "adam"): 1e6,
    ("ranker", "sgd"): 1e6,
    ("ranker", "adafactor"): 1e6,
    ("ranker", "everything"): 1e6,
    ("regularized ranker", "accumulating"): 1e6,
    ("dynamic ranker", "adam"): 1e6,
    ("transformer", "adam"): 11e6,
    ("convolutional", "accumulating"): 2.6e6,
    ("recurrent", "adam"): 3.1e6,
    ("lazy", "everything"): 2.9e6,
}


@pytest.mark.parametrize("case", short([("ranker", "adam")], LIMITS), ids="-".join)
def test_training_equals_one_device_within_the_plan(case, emulated_gpus, tmp_path):
    kind, optimizer = case
    (result,) = emulated_gpus.call(
        train, fresh=True, kind=kind, optimizer=optimizer, folder=f"{tmp_path}/run", memory_bytes=LIMITS[case]
    )
    assert_equal_one_device(result, kind, optimizer, tmp_path)
    if kind != "convolutional":  # The emulator's convolutions take the workspace of CPU kernels.
        assert max(result["peaks"]) <= LIMITS[case]
    assert sum(result["copied"]) == pytest.approx(result["planned"], rel=0.1)  # The plan omits scalars.
    if "ranker" in kind:
        assert result["state"]["CPU:0"] >= NUM_ROWS * WIDTH * 8
        id_bytes = BATCH_SIZE * 6 * 8
        assert [size for size in result["copied"] if size > id_bytes] == [id_bytes * WIDTH] * 2
    else:
        assert all(result["state"][gpu] for gpu in GPUS) and not result["state"]["CPU:0"]


@pytest.mark.full
def test_a_transformer_that_exceeds_one_gpu_resumes_after_a_kill(emulated_gpus, tmp_path):
    limit = 9.7e6
    arguments = {
        "kind": "transformer",
        "optimizer": "adam",
        "folder": f"{tmp_path}/run",
        "memory_bytes": limit,
    }
    program = f"from tests.conformance.gpu.test_place_model import train; train(**{arguments})"
    killed = emulated_gpus.run("-c", program, check=False, variables={"KILL_AT": "5"})
    assert killed.returncode == -signal.SIGKILL, killed.stdout
    (result,) = emulated_gpus.call(train, fresh=True, **arguments)
    assert result["steps"] == 2 and max(result["peaks"]) <= limit < sum(result["state"].values())
    assert_equal_one_device(result, "transformer", "adam", tmp_path)


def defaults():
    def create(width):
        model = keras.Sequential([keras.Input((width,)), keras.layers.Dense(width)])
        model.compile("adam", "mse")
        return model

    x, limit = np.ones((2, 4)), r"lacks .* layer 'sequential.*/dense"
    assert placement.place_model(lambda: create(4), (x, x), GPUS).jit_compile
    with pytest.raises(placement.InfeasiblePlacementError, match=limit):  # 16 GiB of weights.
        placement.place_model(lambda: create(2**16), (np.ones((2, 2**16)),) * 2, GPUS)
    for model in (
        placement.place_model(lambda: create(4), (x, x), ["GPU:1"]),
        keras.Sequential([keras.layers.Dense(4), placement.on("GPU:1")(keras.layers.Dense(4))]),
    ):
        model.compile("adam", "mse")
        model.fit(x, x, verbose=0)
        assert not model.jit_compile and model.optimizer.variables[-1].value.device.endswith("GPU:1")
    return memory("peak")


@pytest.mark.full
def test_defaults_use_the_memory_of_the_gpus_and_xla_where_it_can_run(emulated_gpus):
    assert max(emulated_gpus.call(defaults, fresh=True)[0]) < 1e6
