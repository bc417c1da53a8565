"""The check of `tfdist-ext selftest` that observes on which device each replica or worker runs a training step."""

from __future__ import annotations

from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext._src.cluster.host import gpu_hardware
from tfdist_ext._src.cluster.servers import control
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.step.keras import differences
from tfdist_ext._src.tools.launch.checks.selftest_checks import CheckFailedError

_KINDS = ("CPU", "GPU")
_STEPS = 3


class _DeviceCounts(keras.metrics.Metric):
    """Counts the examples of each replica or worker by the type of the device that executes its step."""

    def __init__(self, num_places: int, place: Callable[[], tf.Tensor]):
        super().__init__(name="devices")
        self._place = place
        self._counts = self.add_variable((num_places, len(_KINDS)), "zeros", aggregation="sum")

    def update_state(self, y_true: tf.Tensor, y_pred: tf.Tensor, sample_weight: object = None) -> None:
        kind = tf.one_hot(tf.raw_ops.DeviceIndex(device_names=_KINDS), len(_KINDS))
        place = tf.one_hot(self._place(), self._counts.shape[0])
        self._counts.assign_add(tf.reduce_sum(y_true) * place[:, None] * kind)

    def result(self) -> dict[str, tf.Tensor]:
        rows = enumerate(tf.unstack(tf.convert_to_tensor(self._counts)))
        return {f"{kind}/{place}": row[index] for place, row in rows for index, kind in enumerate(_KINDS)}


def _replica_id() -> tf.Tensor:
    context = tf.distribute.get_replica_context()
    return tf.cast(0 if context is None else context.replica_id_in_sync_group, tf.int32)


def _worker_index() -> tf.Tensor:
    with tf.device("/device:CPU:0"):
        identity = control.send({"command": control.PING})
        index = tf.strings.regex_replace(tf.reshape(identity, []), r'.*"task": "\w+:(\d+)".*', r"\1")
        return tf.strings.to_number(index, tf.int32)


def _observe(
    strategy: tf.distribute.Strategy, num_places: int, place: Callable[[], tf.Tensor], batch_size: int
) -> list[str]:
    """Trains a small model, and returns the type of device of each place."""
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        # XLA hides the device of an operation.
        model.compile("sgd", "mse", metrics=[_DeviceCounts(num_places, place)], jit_compile=False)
    differences.record_of(model).is_silent = True
    ones = tf.ones([_STEPS * num_places, 1])
    dataset = tf.data.Dataset.from_tensor_slices((ones, ones)).batch(batch_size)
    logs = model.fit(dataset, shuffle=False, verbose=0).history
    return [
        " and ".join(kind for kind in _KINDS if logs[f"{kind}/{index}"][0]) or "no device"
        for index in range(num_places)
    ]


def _on_servers(
    strategy: ParameterServerStrategy,
) -> tuple[list[tuple[str, str, bool]], list[str]]:
    kinds = _observe(strategy, strategy.num_workers, _worker_index, batch_size=1)
    gpus = [tf.DeviceSpec.from_string(gpu.name) for gpu in tf.config.list_logical_devices("GPU")]
    equipped = {gpu.task for gpu in gpus if gpu.job == "worker"}
    found = [(f"worker:{index}", kind, index in equipped) for index, kind in enumerate(kinds)]
    return found, [strategy.idle_gpus] if strategy.idle_gpus else []


def _on_replicas(strategy: tf.distribute.Strategy) -> tuple[list[tuple[str, str, bool]], list[str]]:
    workers, count = participants.of_strategy(strategy), strategy.num_replicas_in_sync
    kinds = _observe(strategy, count, _replica_id, batch_size=count)
    own = {
        "kinds": [kinds[replica] for replica in strategy.extended.local_replica_ids],
        "has_gpus": bool(tf.config.get_visible_devices("GPU")),
        "could_have_gpus": bool(tf.config.list_physical_devices("GPU")) or gpu_hardware.expects_gpu(),
    }
    tasks = dict(zip(workers.task_names, workers.gather(own, "selftest/steps"), strict=True))
    found = [(task, kind, seen["has_gpus"]) for task, seen in tasks.items() for kind in seen["kinds"]]
    unused = [task for task, seen in tasks.items() if seen["could_have_gpus"] and not seen["has_gpus"]]
    warning = (
        f"The GPUs of {', '.join(unused)} stay idle. Check that every worker has one, and that "
        "`tf.config.list_physical_devices()` lists it."
    )
    return found, [warning] if unused else []


def _on_tpu(strategy: tf.distribute.TPUStrategy) -> tuple[list[tuple[str, str, bool]], list[str]]:
    step = tf.function(lambda x: strategy.run(tf.matmul, (x, x)), autograph=False)
    results = strategy.experimental_local_results(step(tf.ones([2, 2])))
    devices = [tf.DeviceSpec.from_string(result.backing_device) for result in results]
    return [(f"{device.job}:{device.task}", device.device_type, False) for device in devices], []


def steps(strategy: tf.distribute.Strategy) -> str:
    """Says where each task ran its steps, with a warning about idle GPUs. Fails if a step missed its GPU."""
    if isinstance(strategy, ParameterServerStrategy):
        found, warnings = _on_servers(strategy)
    else:
        found, warnings = (_on_tpu if isinstance(strategy, tf.distribute.TPUStrategy) else _on_replicas)(
            strategy
        )
    by_task: dict[str, list[str]] = {}
    for task, kind, _ in found:
        by_task.setdefault(task, []).append(kind)
    text = "; ".join(
        f"{task} ran on "
        + ", ".join(f"{kinds.count(k)} {k}s" if kinds.count(k) > 1 else k for k in dict.fromkeys(kinds))
        for task, kinds in by_task.items()
    )
    if missed := [task for task, kind, has_gpu in found if has_gpu and "CPU" in kind]:
        raise CheckFailedError(f"{missed[0]} has a GPU and did not use it: {text}")
    return " ".join([text + "." * bool(warnings), *(f"WARNING: {warning}" for warning in warnings)])
