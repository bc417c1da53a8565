"""Takes the place of a script's `fit` in a trial: trains without the script's callbacks, and reports the rate."""

from __future__ import annotations

import inspect
import itertools
import json
import math
import resource
import statistics
import sys
import time
import traceback
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NoReturn

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.discovery.resolver import resolve
from tfdist_ext._src.cluster.host import gpu_identity, gpus
from tfdist_ext._src.collectives import buckets
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step.keras import fused_updates, hooks
from tfdist_ext._src.tools.launch.tuning.measurement import (
    MIN_WINDOWS,
    Failure,
    Measurement,
    RateWindows,
    ResultFile,
)
from tfdist_ext._src.tools.launch.tuning.settings import set_by_user
from tfdist_ext._src.tools.scripts import whole_script

# The mean size of this many batches stands for all. A partial batch after them changes it by 3% at most.
_NUM_COUNTED_BATCHES = 32
_ENDLESS_EPOCHS = 10**9
_INPUT_ENDED = (
    "the input ended before the measurement did. Use a dataset that can be read again, or lower --seconds"
)
_SHARED_GPUS = (
    "the workers would share a GPU. Create the strategy before any tensor, and let it select the GPUs"
)


def run(
    model: keras.Model,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    result: ResultFile,
    seconds: float,
    launch_variables: Mapping[str, str],
) -> NoReturn:
    """Trains until the process is killed. Neither a result nor an exception reaches the script.

    Args:
        model: The model whose `fit` the script called.
        args: The positional arguments of that call.
        kwargs: Its keyword arguments.
        result: Receives the measurement or the failure.
        seconds: How long to measure.
        launch_variables: The environment before the script started.
    """
    try:
        if problem := _problem_with(model):
            result.end_with(Failure(problem))
        if whole_script.current is not None and whole_script.current.turns is not None:
            whole_script.current.turns.stop()  # Counting batches needs all workers at once.
        if _shares_gpus_needlessly(model.distribute_strategy):
            result.end_with(Failure(_SHARED_GPUS))
        fit = super(keras.Model, model).fit
        arguments = inspect.signature(fit).bind(*args, **kwargs).arguments
        limit = max(_NUM_COUNTED_BATCHES, 2 * model.steps_per_execution)
        sizes = list(itertools.islice(_batch_sizes(model, arguments), limit))
        if sizes:
            length = len(sizes) if len(sizes) < limit else None
            meter = _Meter(result, seconds, sizes, length, _set_by_script(model, launch_variables))
            # Later epochs over a generator would repeat the batches that Keras has inspected.
            is_read_once = inspect.isgenerator(arguments.get("x"))
            fit(
                **arguments
                | {"callbacks": [meter], "verbose": 0, "initial_epoch": 0}
                | ({"epochs": 1, "steps_per_epoch": None} if is_read_once else {"epochs": _ENDLESS_EPOCHS})
                | {"validation_data": None, "validation_freq": _ENDLESS_EPOCHS}
            )
        result.end_with(Failure(_INPUT_ENDED))
    except BaseException as error:
        lines = "".join(traceback.format_exception(error)).splitlines()
        result.end_with(Failure(f"`fit` raised {_summary(error)}", tuple(lines[-40:])))


def _summary(error: BaseException) -> str:
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [""]
    # TensorFlow puts a Python stack before its message, and the node after it.
    is_stack = lines[0].startswith("Graph execution error")
    ends = [position for position, line in enumerate(lines[:-1]) if line.startswith('File "')]
    return f"{type(error).__name__}: {lines[ends[-1] + 1 if is_stack and ends else 0]}"


def _problem_with(model: keras.Model) -> str | None:
    strategy = model.distribute_strategy
    if isinstance(strategy, tf.distribute.TPUStrategy):
        return "the script uses a TPU, and `tune` is for CPUs and GPUs"
    is_distributed = hooks.is_synchronous(strategy) and strategy.process_group is not None
    if resolve().world_size > 1 and not is_distributed:
        return "each worker would train alone; several workers need `tfdist_ext.MultiWorkerMirroredStrategy`"
    if (
        is_distributed
        and environment.variable(mpirun.ALL_REDUCE) == "mpi"
        and strategy.extended.backend != "MPI"
    ):
        return "the script selects another `all_reduce` than MPI"
    if fused_updates.leaves_xla_open(model) and hooks.is_synchronous(strategy):
        if environment.prefers_xla() and not model.jit_compile:
            return "Keras cannot use XLA for this model"
        if environment.prefers_xla() is False and model.jit_compile:
            return "the script sets `model.jit_compile` after `compile`"
    return None


def _num_gpus(strategy: tf.distribute.Strategy) -> int:
    """Returns the number of GPUs that this process could choose from, or 0 if it trains on CPUs."""
    if hooks.is_synchronous(strategy) and not any("GPU" in name for name in strategy.extended.worker_devices):
        return 0
    return len(tf.config.list_physical_devices("GPU")) if tf.config.get_visible_devices("GPU") else 0


def _shares_gpus_needlessly(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether two workers use one GPU although each could have its own. Runs on all workers."""
    group = strategy.process_group if hooks.is_synchronous(strategy) else None
    if group is None:
        return False
    ordinals = [int(gpu.name.rpartition(":")[2]) for gpu in tf.config.get_visible_devices("GPU")]
    own = json.dumps(gpu_identity.identify(ordinals)).encode()
    used = [tuple(gpu) for one in group.all_gather_bytes(own, name="tune/gpus") for gpu in json.loads(one)]
    return len(set(used)) < len(used) and _num_gpus(strategy) >= group.hosts.most_members


def _set_by_script(model: keras.Model, launch_variables: Mapping[str, str]) -> list[str]:
    changed = dict(environment.inherited().items() - launch_variables.items())
    strategy = model.distribute_strategy
    num_gpus, is_synchronous = _num_gpus(strategy), hooks.is_synchronous(strategy)
    selects_gpus = gpus.VISIBLE_DEVICES in changed or strategy.num_replicas_in_sync != num_gpus
    # On GPUs, a strategy passes the default size on in its communication options.
    default_bytes = (environment.bucket_bytes() or buckets.DEFAULT_BYTES_PER_PACK) if num_gpus else 0
    in_code = {
        "num_workers": is_synchronous and num_gpus and selects_gpus and resolve().world_size == 1,
        "intra_op_threads": tf.config.threading.get_intra_op_parallelism_threads(),
        "inter_op_threads": tf.config.threading.get_inter_op_parallelism_threads(),
        "xla": is_synchronous and not fused_updates.leaves_xla_open(model),
        "bucket_bytes": compat.requested_bytes_per_pack(strategy) not in (0, default_bytes),
    }
    return sorted(set_by_user(changed) | {name for name, is_set in in_code.items() if is_set})


def _batch_sizes(model: keras.Model, arguments: dict[str, Any]) -> Iterator[int]:
    """Yields the number of examples in each global batch of one pass, and leaves `arguments` a whole input."""
    strategy = model.distribute_strategy
    given = {name: arguments.get(name) for name in ("x", "y", "batch_size", "steps_per_epoch")}
    if inspect.isgenerator(given["x"]):
        # Keras takes generators, but no other iterators.
        given["x"], arguments["x"] = ((batch for batch in copy) for copy in itertools.tee(given["x"]))
    for batch in compat.EpochIterator(strategy, **given).dataset:
        if (rows := replica_values.rows_of(batch)) is not None:
            yield int(tf.reduce_sum(rows))
        else:
            yield sum(_num_rows(part) for part in strategy.experimental_local_results(batch))


def _num_rows(batch: Any) -> int:
    tensors = (leaf for leaf in tf.nest.flatten(batch) if tf.is_tensor(leaf) and leaf.shape.rank)
    return next((int(tensor.shape[0]) for tensor in tensors), 1)


class _Meter(keras.callbacks.Callback):
    """Times whole calls of the training function, and continues after its report because other workers need it."""

    def __init__(
        self,
        result: ResultFile,
        seconds: float,
        sizes: list[int],
        length: int | None,
        set_by_script: list[str],
    ):
        super().__init__()
        self._result, self._windows = result, RateWindows(seconds)
        self._sizes, self._length, self._set_by_script = sizes, length, set_by_script
        self._mean_size = statistics.fmean(sizes)
        self._first_step = self._num_epochs_without_steps = 0
        self._has_reported = False

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        self._first_step = batch

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        # The last execution of an epoch can have fewer than `steps_per_execution` steps.
        end = min(batch + 1, self._length or self.params["steps"] or math.inf)
        num_steps = end - self._first_step if end > self._first_step else batch + 1 - self._first_step
        self._windows.add(num_steps * self._mean_size, time.perf_counter())
        self._num_epochs_without_steps = 0
        if self._windows.is_complete and not self._has_reported:
            self._has_reported = True
            self._result.write(self._measurement())

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        # One empty epoch is normal where `steps_per_epoch` meets the end of the data.
        if self._num_epochs_without_steps > 2:
            self.on_train_end()
        self._num_epochs_without_steps += 1

    def on_train_end(self, logs: Any = None) -> None:
        has_enough = len(self._windows.rates) >= MIN_WINDOWS
        self._result.end_with(self._measurement() if has_enough else Failure(_INPUT_ENDED))

    def _measurement(self) -> Measurement:
        variables = self.model.trainable_variables
        return Measurement(
            rates=self._windows.rates,
            batch_size=max(self._sizes),
            peak_bytes=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            * (1 if sys.platform == "darwin" else 1024),
            gradient_bytes=sum(math.prod(one.shape) * tf.as_dtype(one.dtype).size for one in variables),
            uses_onednn=compat.uses_onednn(),
            uses_xla=bool(self.model.jit_compile),
            num_gpus=_num_gpus(self.model.distribute_strategy),
            num_replicas=self.model.distribute_strategy.num_replicas_in_sync,
            has_strategy=hooks.is_synchronous(self.model.distribute_strategy),
            set_by_script=self._set_by_script,
        )
