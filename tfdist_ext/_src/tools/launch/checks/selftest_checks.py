"""The checks of `tfdist-ext selftest`, on the demo's model. Each returns its line of the report, or raises an error."""

from __future__ import annotations

import logging
import secrets
import shutil
import statistics
import timeit
from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.checkpoint.manager import TrainingCheckpointManager
from tfdist_ext._src.checkpoint.policies.keep_policies import LatestN
from tfdist_ext._src.checkpoint.policies.save_policies import EverySteps
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext._src.cluster.discovery.resolver import resolve
from tfdist_ext._src.data import digits_file
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.parameter_server.update_policies.policies import Synchronous
from tfdist_ext._src.step.keras import differences
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous.multi_worker import MultiWorkerMirroredStrategy
from tfdist_ext._src.tools.diagnostics.equivalence.check import check_equivalence
from tfdist_ext._src.tools.launch.demo import demo_train
from tfdist_ext._src.tools.strategies.from_environment import strategy_from_environment

STEPS, _SAVED_STEP, _EXAMPLES_PER_REPLICA = 5, 3, 4
# Allows for nondeterministic GPU kernels. One lost or repeated step changes weights by about 1e-2.
_RESUME_TOLERANCE = 1e-4


class CheckFailedError(Exception):
    """A check ran, and its result is wrong."""


def create_strategy(all_reduce: str | None) -> tf.distribute.Strategy | None:
    """Returns the strategy that a training script would get, or None on an evaluator."""
    if resolve().task.type == "evaluator":
        return None
    tf.config.experimental.enable_tensor_float_32_execution(
        False
    )  # Its rounding would hide real differences.
    # The single-device copy of the model is intended.
    logging.getLogger("absl").addFilter(lambda record: "belongs to no strategy" not in record.getMessage())
    if all_reduce is not None:
        return MultiWorkerMirroredStrategy(all_reduce=all_reduce)
    return strategy_from_environment(update_policy=Synchronous())


def is_chief(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether this task prints the report."""
    return participants.of_strategy(strategy).index == 0


def _has_servers(strategy: tf.distribute.Strategy) -> bool:
    return isinstance(strategy, ParameterServerStrategy)


def devices(strategy: tf.distribute.Strategy) -> str:
    """Lists the devices of each task."""
    by_task: dict[str, list[str]] = {}
    if _has_servers(strategy):
        for device in tf.config.list_logical_devices():
            spec = tf.DeviceSpec.from_string(device.name)
            by_task.setdefault(f"{spec.job}:{spec.task}", []).append(device.name)
    else:
        workers = participants.of_strategy(strategy)
        found = workers.gather(list(strategy.extended.worker_devices), "selftest/devices")
        by_task = dict(zip(workers.task_names, found, strict=True))
    return "; ".join(
        " ".join([task, *(name.rpartition("device:")[2] for name in names)])
        for task, names in sorted(by_task.items())
    )


def backend(strategy: tf.distribute.Strategy) -> str:
    """Names the strategy, its means of communication and the library versions."""
    means = (
        strategy.extended.backend if is_synchronous(strategy) else "gRPC" if _has_servers(strategy) else "XLA"
    )
    return f"{type(strategy).__name__}, {means} (TensorFlow {tf.__version__}, Keras {keras.__version__})"


def _rate(function: Callable[[tf.Tensor], tf.Tensor], expected: float, megabytes: int) -> float:
    def run() -> None:
        if (extremes := function(tf.constant(1.0)).numpy().tolist()) != [expected] * 2:
            raise CheckFailedError(f"the received values range over {extremes}; expected {expected}")

    return megabytes / statistics.median(timeit.repeat(run, number=1, repeat=6)[1:])


def _extremes(values: tf.Tensor) -> tf.Tensor:
    return tf.stack([tf.reduce_min(values), tf.reduce_max(values)])


def bandwidth(strategy: tf.distribute.Strategy, megabytes: int) -> str:
    """Times an all-reduce, or transfers from the parameter servers, and checks the values."""
    size, num_replicas = megabytes * 250_000, strategy.num_replicas_in_sync

    def on_replica(one: tf.Tensor) -> tf.Tensor:
        return _extremes(tf.distribute.get_replica_context().all_reduce("SUM", tf.fill([size], one)))

    def all_reduce(one: tf.Tensor) -> tf.Tensor:
        return strategy.experimental_local_results(strategy.run(on_replica, (one,)))[0]

    def transfer_rate(index: int) -> float:
        def transfer(one: tf.Tensor) -> tf.Tensor:
            with tf.device(f"/job:ps/task:{index % strategy.num_ps}/device:CPU:0"):
                values = tf.fill([size], one)
            with tf.device(f"/job:worker/task:{index % strategy.num_workers}/device:CPU:0"):
                return _extremes(values)

        return _rate(tf.function(transfer, autograph=False), 1, megabytes)

    if _has_servers(strategy):
        slowest = min(map(transfer_rate, range(max(strategy.num_ps, strategy.num_workers))))
        return f"{megabytes} MB from a server to a worker at {slowest:,.0f} MB/s or more"
    if num_replicas == 1:
        return "not measured with one replica"
    rate = _rate(tf.function(all_reduce, autograph=False), num_replicas, megabytes)
    return f"all-reduce of {megabytes} MB over {num_replicas} replicas at {rate:,.0f} MB/s"


def _dataset(strategy: tf.distribute.Strategy) -> tf.data.Dataset:
    """Returns the digits for `STEPS` updates; the last batch is partial."""
    batch_size = _EXAMPLES_PER_REPLICA * strategy.num_replicas_in_sync
    count = STEPS * batch_size * (strategy.num_workers if _has_servers(strategy) else 1) - 1
    images, labels = (np.take(part, range(count), 0, mode="wrap") for part in digits_file.read_digits())
    examples = tf.data.Dataset.from_tensor_slices((images.astype("float32") / digits_file.MAX_PIXEL, labels))
    return examples.batch(batch_size)


def _make_model() -> keras.Model:
    return demo_train.make_model(100)


def equality(strategy: tf.distribute.Strategy) -> str:
    """Compares training steps with one device."""
    report = check_equivalence(_make_model, _dataset(strategy), strategy, steps=STEPS)
    if not report:
        raise CheckFailedError(str(report))
    return f"{report.num_steps} steps equal one device; {report.input_summary}"


def _train(
    strategy: tf.distribute.Strategy,
    make_model: Callable[[], keras.Model],
    dataset: tf.data.Dataset,
    path: str,
    from_step: int | None,
) -> tuple[np.ndarray, int]:
    """Returns the final weights, and the number of steps that were restored."""
    with strategy.scope():
        model = make_model()
    differences.record_of(model).is_silent = True
    state = TrainingState(model, dataset)
    manager = TrainingCheckpointManager(
        state,
        path,
        save=EverySteps(_SAVED_STEP),
        keep=LatestN(STEPS),
        stop_on_sigterm=False,
    )
    manager.restore_or_initialize(step=from_step)
    restored = state.step
    model.fit(state.dataset, shuffle=False, verbose=0, callbacks=[manager.keras_callback()])
    if from_step is not None and is_chief(strategy):
        for record in manager.directory.records():
            manager.directory.delete(record)
        shutil.rmtree(manager.directory.path, ignore_errors=True)
    return np.concatenate([weight.ravel() for weight in model.get_weights()]), restored


def _is_not_resume_notice(record: logging.LogRecord) -> bool:
    return not record.getMessage().startswith("Resuming from step")


def resume(
    strategy: tf.distribute.Strategy,
    directory: str,
    make_model: Callable[[], keras.Model] = _make_model,
    make_dataset: Callable[[tf.distribute.Strategy], tf.data.Dataset] = _dataset,
    tolerance: float = _RESUME_TOLERANCE,
) -> str:
    """Resumes a new model in the middle of an epoch of `STEPS` steps, in a new subdirectory that is then deleted."""
    own = f"{directory.rstrip('/')}/selftest-{secrets.token_hex(8)}"
    path = participants.of_strategy(strategy).gather(own, "selftest/directory")[0]
    expected, _ = _train(strategy, make_model, make_dataset(strategy), path, None)
    logger = logging.getLogger("absl")
    logger.addFilter(_is_not_resume_notice)  # The report has its own line for this.
    try:
        actual, restored = _train(strategy, make_model, make_dataset(strategy), path, _SAVED_STEP)
    finally:
        logger.removeFilter(_is_not_resume_notice)
    difference = np.abs(actual - expected).max()
    text = f"resumed at step {restored} of {STEPS} from {directory}; final weights differ by {difference:.2g}"
    if restored != _SAVED_STEP or not difference <= tolerance:
        raise CheckFailedError(text)
    return text
