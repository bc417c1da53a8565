"""How does a custom loop train under the strategy's update policy?

`schedule` asks for one more push, `join` applies until all that was asked for is applied or accounted for. What the
user writes is TensorFlow's own `ClusterCoordinator` loop.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.parameter_server import direct_updates, policy_choice
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.drivers import new_driver, training_options, use_driver
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.program.undivided import why_whole
from tfdist_ext._src.parameter_server.program.worker_device import Target
from tfdist_ext._src.parameter_server.scheduled_call import ScheduledCall

_MANY_TRACES = 5


class _DatasetCall(threading.local):
    """The worker for which a dataset function is running, and whether the function has asked for its index."""

    worker_index: int | None = None
    used_index = False


_dataset_call = _DatasetCall()


def current_worker_index() -> int:
    """Returns the index of the worker whose dataset is being created.

    Returns:
        The index among the workers, from 0.

    Raises:
        RuntimeError: It is called outside a function given to `create_per_worker_dataset`.
    """
    if _dataset_call.worker_index is None:
        raise RuntimeError(
            "The worker index is available only in a function given to `create_per_worker_dataset`, because a "
            "scheduled step can run on any worker. To use the index in a step, add it to the dataset's elements."
        )
    _dataset_call.used_index = True
    return _dataset_call.worker_index


def _dataset_of_worker(dataset_fn: Callable[[], tf.data.Dataset], index: int) -> tf.data.Dataset:
    _dataset_call.worker_index, _dataset_call.used_index = index, False
    # Inside a tf.function, the strategy would return datasets that only TensorFlow's coordinator can read.
    function = getattr(dataset_fn, "python_function", dataset_fn)
    try:
        return function()
    finally:
        _dataset_call.worker_index = None


class RemoteValue:
    """What a scheduled step returned, once it is applied.

    Its value is on the parameter servers until `fetch` brings it to the chief.

    Args:
        coordinator: The coordinator that has scheduled the step.
    """

    def __init__(self, coordinator: ClusterCoordinator):
        self._coordinator = coordinator
        self._read: Any = None
        self._value: Any = None

    def fetch(self):
        """Waits until the step is applied, and returns its logs as NumPy values; None for a step that was dropped."""
        self._coordinator._advance_until(
            lambda: self._read is not None or not self._coordinator._is_pending(self)
        )
        if self._read is not None and self._value is None:
            self._value = self._read()
        return self._value

    def get(self) -> Any:
        """Like `fetch`, but returns tensors."""
        return tf.nest.map_structure(
            lambda value: None if value is None else tf.constant(value), self.fetch()
        )


class PerWorkerIterator:
    """The iterators that all workers have over one dataset; goes into `schedule(args=...)`.

    Args:
        dataset: The dataset.
        position: Where a checkpoint's reading of it stands (`TrainingState.dataset` has it), or None.
    """

    def __init__(self, dataset: WorkerDataset, position=None):
        self.data: WorkerIterator = iter(dataset) if position is None else position.open(dataset)
        self._position = position

    def step_applied(self) -> None:
        """Counts a step for the checkpoint."""
        if self._position is not None:
            self._position.take()

    def __iter__(self):
        return self

    def __next__(self):
        raise RuntimeError(
            "The next batch is on a worker: call `next(iterator)` in the function you schedule."
        )


class PerWorkerDataset:
    """A dataset on all workers; `iter` of it goes into `schedule(args=...)`."""

    def __init__(self, dataset: WorkerDataset, position=None):
        self._dataset, self._position = dataset, position

    def __iter__(self):
        return PerWorkerIterator(self._dataset, self._position)


class _NextOnly:
    """Stands for the iterator while the step is traced: its next element is the batch of this step."""

    def __init__(self, batch):
        self._batch = batch
        self._is_taken = False

    def __iter__(self):
        return self

    def __next__(self):
        if self._is_taken:
            raise ValueError(
                "A scheduled step function takes one batch: call `next(iterator)` once in it. To sum the gradients of "
                "several batches use `push_every_steps`."
            )
        self._is_taken = True
        return self._batch

    get_next = __next__


class ClusterCoordinator:
    """Runs a custom training step on the workers, and applies its gradients according to the update policy.

    Runs on: chief. The step function calls `next(iterator)` once, computes gradients with a `tf.GradientTape`, and
    applies them with `optimizer.apply_gradients(...)` once for each optimizer. It runs on a worker; gradients,
    metrics and whatever layers assign are applied on the ps when the policy admits them. `optimizer.iterations`
    counts what was applied. If the strategy names no policy, steps are asynchronous, as in TensorFlow.

    TensorFlow's own `tf.distribute.coordinator.ClusterCoordinator(strategy)` can apply gradients only
    under `Asynchronous()`.

    Args:
        strategy: A `tfdist_ext.ParameterServerStrategy`.

    Example:
        >>> coordinator = ClusterCoordinator(strategy)  # doctest: +SKIP
        >>> iterator = iter(coordinator.create_per_worker_dataset(dataset_fn))  # doctest: +SKIP
        >>> for _ in range(100):  # doctest: +SKIP
        ...     result = coordinator.schedule(step_fn, args=(iterator,))
        >>> coordinator.join()  # doctest: +SKIP
    """

    def __init__(self, strategy):
        self.strategy = strategy
        self._threads = strategy.worker_threads
        self._policy = policy_choice.of_custom_loops(strategy.named_policy)
        self._driver: Any = None
        self._running: ScheduledCall | None = None
        self._drivers: dict[Any, Any] = {}
        self._programs: dict[tuple, TrainProgram] = {}
        self._pending: list[RemoteValue] = []
        self._num_scheduled = 0

    def create_per_worker_dataset(self, dataset=None, *, dataset_fn=None) -> PerWorkerDataset:
        """Puts a dataset on every worker.

        Args:
            dataset: A `tf.data.Dataset`, or a function without arguments that returns one; every worker reads all of
                it. A dataset from `strategy.experimental_distribute_dataset` or
                `strategy.distribute_datasets_from_function` is sharded across the workers. A `TrainingState.dataset`
                resumes at the restored position.
            dataset_fn: TensorFlow's name for `dataset`.
        """
        if (dataset is None) == (dataset_fn is None):
            raise TypeError("`create_per_worker_dataset` takes exactly one of `dataset` and `dataset_fn`.")
        dataset = dataset_fn if dataset is None else dataset
        if callable(dataset) and not isinstance(dataset, tf.data.Dataset):
            function, dataset = dataset, _dataset_of_worker(dataset, 0)
            if _dataset_call.used_index:
                dataset = self.strategy.distribute_datasets_from_function(
                    lambda context: _dataset_of_worker(function, context.input_pipeline_id)
                )
        position = position_of(dataset)
        if position is not None:
            dataset = position.plain
        if isinstance(dataset, WorkerDataset):
            return PerWorkerDataset(dataset, position)
        options = tf.data.Options()
        options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
        return PerWorkerDataset(
            WorkerDataset.from_dataset(dataset.with_options(options), self.strategy.max_workers), position
        )

    def schedule(self, fn, args=(), kwargs=None) -> RemoteValue:
        """Schedules one step for asynchronous execution.

        Args:
            fn: Step function or `tf.function`.
            args: Its arguments, one of them a `PerWorkerIterator`. Tensors and NumPy arrays are inputs of the trace;
                with another Python value the step is retraced, as a `tf.function` is. A `RemoteValue` is fetched. A
                step with other arguments than the one before begins when those before are applied.
            kwargs: Its keyword arguments.

        Returns:
            A `RemoteValue` for the result of the step.

        Raises:
            Exception: The error of an earlier step that failed.
        """
        call = ScheduledCall(fn, args or (), kwargs, PerWorkerIterator, RemoteValue)
        if not call.continues(self._running):
            self.join()
            self._start(fn, call)
        self._num_scheduled += 1
        self._driver.allow(1)
        value = RemoteValue(self)
        self._pending.append(value)
        return value

    def join(self) -> None:
        """Blocks until every scheduled step is applied or dropped.

        Raises:
            tf.errors.OutOfRangeError: The data ended before as many steps as were scheduled.
        """
        self._advance_until(lambda: not self._pending)
        if self._driver is not None:
            self._driver.close()
        self._running = None

    def done(self) -> bool:
        """Returns True when nothing scheduled is left to apply; applies what is ready."""
        self._advance_until(lambda: not self._driver.is_ready() if self._driver else True)
        return not self._pending

    def fetch(self, values):
        """Returns a structure of `RemoteValue` objects as NumPy values; waits for their steps."""
        return tf.nest.map_structure(lambda v: v.fetch() if isinstance(v, RemoteValue) else v, values)

    def _is_pending(self, value: RemoteValue) -> bool:
        return any(value is other for other in self._pending)

    def _start(self, fn, call: ScheduledCall) -> None:
        program = self._programs.get(call.key)
        if program is None:
            program = self._programs[call.key] = self._program_for(call, compat.asks_for_xla(fn))
            self._say_traces(fn)
        if fn not in self._drivers:
            self._drivers[fn] = new_driver(self.strategy, program, 0)
        self._driver = self._drivers[fn]
        self._driver.use_program(program, call.inputs)
        use_driver(self.strategy, self._driver)
        self._running = call
        self._driver.begin(call.iterator.data, 0)

    def _program_for(self, call: ScheduledCall, compiles: bool) -> TrainProgram:
        step = call.step(_NextOnly)

        def traced(function: Callable[..., Any]) -> TrainProgram:
            spec, options = call.iterator.data.element_spec, training_options(self.strategy, self._policy)
            target = Target.of(self.strategy).with_xla() if compiles else None
            return TrainProgram.of_function(
                self.strategy, function, spec, argument_specs=call.input_specs, target=target, **options
            )

        def direct_step(*args: Any) -> Any:
            with compat.replaced(self.strategy.extended, bypasses_policy=True):
                return step(*args)

        try:
            return traced(step)
        except Exception as error:
            if (reason := why_whole(error)) is None:
                raise
        direct_updates.check(self.strategy, str(reason), is_dispatched_by_policy=True)
        logging.info("`strategy.run` updates variables directly in this step. %s", reason)
        return traced(direct_step)

    def _say_traces(self, fn) -> None:
        number = sum(key[0] is fn for key in self._programs)
        if number == _MANY_TRACES:
            logging.warning(
                "`%s` was traced %d times, once for each distinct Python argument value. Only speed is affected. "
                "Pass numbers that change as tensors or NumPy arrays.",
                getattr(fn, "__name__", fn),
                number,
            )

    def _advance_until(self, is_enough) -> None:
        while self._pending and not is_enough():
            step = self._driver.next_outputs()
            if step is None:
                dropped, self._pending = len(self._pending), []
                raise tf.errors.OutOfRangeError(
                    None, None, f"The data ended {dropped} steps before the last one that was scheduled."
                )
            self._pending.pop(0)._read = step
            if self._running is not None:
                self._running.iterator.step_applied()
