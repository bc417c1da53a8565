"""How do tensors of a graph enter and leave a process group?

Each collective is one or two host functions. They run in the order in which they were traced: within a graph
a chain of control dependencies keeps it, so that all workers submit the same sequence.
"""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import copy
import functools
import itertools
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.collectives import arithmetic, buckets, bundles, mixed_sums
from tfdist_ext._src.collectives.buffer_pool import BufferPool
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.mpi.group import MpiGroup
from tfdist_ext._src.collectives.subgroup import Subgroup

HOST = "/device:CPU:0"

HostCall = Callable[[Callable[..., Any], Sequence[tf.Tensor], Sequence[Any]], list[tf.Tensor]]
# An operation in flight, and the arrays that it fills.
Started = tuple[Future, Sequence[np.ndarray]]


class DeviceCollectives(Protocol):
    """Collectives that do not pass through host memory. Each takes and returns one tensor for each of `devices`.

    Attributes:
        devices: This worker's devices in the group. Device `i` of worker `w` has the rank `w * len(devices) + i`.
        can_scatter: Whether `scatter` is available.
    """

    devices: Sequence[str]
    can_scatter: bool

    def sum(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the sum over all ranks."""

    def scatter(self, matrices: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Sums matrices with a row for each rank, and returns each device's row."""

    def gather(self, vectors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns a matrix with the vector of each rank as a row. All have the same static length."""

    def broadcast(self, vectors: Sequence[tf.Tensor], root: int, length: int) -> list[tf.Tensor]:
        """Returns the vector of rank `root`, which has `length` elements. The others only give the dtype."""

    def agreed(self, is_agreed: bool = True) -> contextlib.AbstractContextManager[None]:
        """Returns a context for collectives that an earlier one has shown to be the same on all workers.

        For any other, TensorFlow asks the leader to compare the workers' shapes, and keeps a record of each launch.
        """


class HostCollectives:
    """Collectives of a `ProcessGroup` over tensors, in graphs and eagerly.

    Runs on: every worker, in the same order.

    Args:
        group: The `ProcessGroup`.
        bytes_per_pack: See `buckets.plan_buckets`. None selects sizes that suit the hosts of the group.
        note_failure: Called with a typed error before TensorFlow turns it into `UnknownError`.

    Attributes:
        on_devices: TensorFlow's collectives over the same workers, if a sharded model uses them.
        quiet_errors: Errors that leave a graph as `OutOfRangeError`, for which TensorFlow logs no traceback.
        transfer_dtype: The name of the dtype to which gradients are rounded for transfer, if any.
        waited_until: When the latest collective ended, in Unix seconds.
    """

    on_devices: DeviceCollectives | None = None
    quiet_errors: tuple[type[Exception], ...] = ()
    transfer_dtype: str | None = None
    waited_until = 0.0

    def __init__(self, group, bytes_per_pack: int | None, note_failure):
        self.num_workers = group.size
        self.group = group
        self.bytes_per_pack = buckets.DEFAULT_BYTES_PER_PACK if bytes_per_pack is None else bytes_per_pack
        self._selects_sizes = bytes_per_pack is None
        self._note_failure = note_failure
        # The name of the last collective of each graph being traced: the operation itself would keep its graph.
        self._last: weakref.WeakKeyDictionary[Any, str | None] = weakref.WeakKeyDictionary()
        self._waiting: dict[int, Any] = {}
        self._numbers = itertools.count()
        # For each running call of `failing_quietly`, its errors. Shared with the copies that `among` returns.
        self._quiet_calls: list[list[errors.CollectiveError]] = []
        self.buffers = BufferPool(max_buffers_of_a_size=128)
        self._is_step_counted = False
        self._waits: collections.deque[tuple[float, float]] = collections.deque(maxlen=4096)
        self._transfers: collections.deque[tuple[float, float]] = collections.deque(maxlen=4096)

    def among(self, ranks: Sequence[int]) -> HostCollectives:
        """Returns the collectives of some workers, which share the order, buffers and timings of these."""
        if len(ranks) == self.num_workers:
            return self
        host = copy.copy(self)
        host.group = (
            self.group.among(ranks) if isinstance(self.group, MpiGroup) else Subgroup(self.group, ranks)
        )
        host.num_workers, host.on_devices = len(ranks), None
        return host

    def take_times(self) -> tuple[list[tuple[float, float]], list[tuple[float, float]]]:
        """Returns begins and ends, in Unix seconds, since the last call, of two things.

        Returns:
            When a graph stood still in a collective; and when a sum that it did not wait for yet was on its way.
        """
        return _taken(self._waits), _taken(self._transfers)

    def seconds_waited_since(self, began: float) -> float:
        """Returns for how long graphs have stood still in collectives that began after a time."""
        recent = itertools.takewhile(lambda wait: wait[0] >= began, reversed(self._waits.copy()))
        return sum(end - begin for begin, end in recent)

    def forget_pending(self) -> None:
        """Releases the operations that a failed step had started."""
        self._waiting.clear()
        self._is_step_counted = False

    def failing_quietly(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wraps a traced function, so that TensorFlow does not log the errors of its collectives.

        They leave the graph like `quiet_errors`. Elsewhere, a program could take that for the end of its data.
        """

        def call(*args: Any) -> Any:
            failures: list[errors.CollectiveError] = []
            self._quiet_calls.append(failures)
            try:
                return function(*args)
            except tf.errors.OutOfRangeError:
                if failures:
                    raise failures[0] from None
                raise
            finally:
                self._quiet_calls.pop()

        return call

    # --- operations --------------------------------------------------------------------------------------------
    def sum(self, tensors, name: str, counts_step: bool = False) -> list:
        """Sums each dense tensor over all workers.

        Args:
            tensors: Tensors of any shapes and dtypes, the same on every worker.
            name: Name for messages.
            counts_step: True where each run is one training step; `group.step` then names it in errors.

        Returns:
            Tensors of the same shapes.
        """
        tensors = [tf.convert_to_tensor(tensor) for tensor in tensors]
        plan = self.plan(tensors)
        if not tensors:
            return []
        if len(plan) == len({tensor.dtype for tensor in tensors}):
            return self.call(self._sum_at_once(plan, name, counts_step), tensors, tensors)
        results: list = [None] * len(tensors)
        handles = [
            self.begin(
                self._submit_sum(f"{name}/{number}", counts_step and number == 0),
                [tensors[i] for i in bucket],
            )
            for number, bucket in enumerate(plan)
        ]
        for bucket, handle in zip(plan, handles, strict=True):
            outputs = self.call(self._await, [handle], [tensors[i] for i in bucket])
            for index, output in zip(bucket, outputs, strict=True):
                results[index] = output
        return results

    def plan(self, tensors: Sequence[tf.Tensor]) -> list[list[int]]:
        """Returns the indices of the tensors in each bucket, last tensors first."""
        return buckets.plan_buckets(*_dtypes_and_sizes(tensors), self.bytes_per_pack)

    def plan_overlapped(self, gradients: Sequence[tf.Tensor]) -> list[list[int]]:
        """Like `plan`, for gradients that are sent while the backward pass runs."""
        if self._selects_sizes and self.group.hosts.count > 1:
            return buckets.plan_graded(*_dtypes_and_sizes(gradients), self.group.hosts.count)
        return self.plan(gradients)

    def reduction_of(self, dtype: np.dtype) -> str:
        """Returns the `reduction` for the sum of a buffer."""
        return arithmetic.ROUNDED_SUM if self.transfer_dtype and dtype.name == self.transfer_dtype else "sum"

    def begin_sum(self, tensors: Sequence[tf.Tensor], name: str, begins_step: bool) -> tf.Tensor:
        """Starts the sum of one bucket ahead of the `sum` that counts the step, and returns its handle."""
        return self.begin(self._submit_sum(name, counts_step=False), tensors, begins_step)

    def begin(
        self,
        submit: Callable[..., Started],
        tensors: Sequence[tf.Tensor],
        begins_step: bool = False,
        is_prefetch: bool = False,
    ) -> tf.Tensor:
        """Starts an operation on the values of tensors, and returns a handle for `finish_sum`.

        A prefetch may be in flight when a step begins its sums. What a failed run leaves of it, the next one replaces.
        """
        own_number = -1 - next(self._numbers) if is_prefetch else None

        def begin(*arrays: np.ndarray) -> tuple[np.int64]:
            if begins_step:
                for stale in [number for number in self._waiting if number >= 0]:  # Left by a failed step.
                    del self._waiting[stale]
                self._count_step()
                self._is_step_counted = True
            number = next(self._numbers) if own_number is None else own_number
            self._waiting[number] = (*submit(*arrays), time.time())
            return (np.int64(number),)

        return self.call(begin, list(tensors), [_HANDLE])[0]

    def finish_sum(self, handle: tf.Tensor, specs: Sequence[tf.TensorSpec]) -> list[tf.Tensor]:
        """Waits for the result of `begin_sum`."""
        return self.call(self._await, [handle], specs)

    def gather(self, tensor, name: str, counts_step: bool = False) -> list:
        """Collects a tensor of every worker; first dimensions may differ.

        Args:
            tensor: Dense tensor of rank >= 1.
            name: Name for messages.
            counts_step: See `sum`.

        Returns:
            List of the workers' tensors, by rank.
        """
        tensor = tf.convert_to_tensor(tensor)
        shaped = tf.TensorSpec([None, *tensor.shape[1:]], tensor.dtype)

        def gather_now(array):
            if counts_step:
                self._count_step()
            return tuple(self.group.all_gather(array, name=name))

        return self.call(gather_now, [tensor], [shaped] * self.group.size)

    def gather_rows(self, gradients: Sequence[tf.IndexedSlices], name: str) -> list[tf.IndexedSlices]:
        """Concatenates the rows of sparse gradients over all workers, in one all-gather."""
        if not gradients:
            return []
        inputs = [tensor for gradient in gradients for tensor in (gradient.values, gradient.indices)]
        specs = [tf.TensorSpec(tf.TensorShape([None]).concatenate(t.shape[1:]), t.dtype) for t in inputs]
        parts = self.call(
            lambda *arrays: bundles.concatenated(bundles.all_gather(self.group, arrays, name)), inputs, specs
        )
        return list(map(tf.IndexedSlices, parts[::2], parts[1::2], [g.dense_shape for g in gradients]))

    def broadcast(self, tensor, name: str):
        """Gives the chief's tensor to every worker."""
        tensor = tf.convert_to_tensor(tensor)
        return self.call(lambda array: (self.group.broadcast(array, name=name),), [tensor], [tensor])[0]

    # --- host functions ----------------------------------------------------------------------------------------
    def _pack(self, arrays):
        lengths = [array.size for array in arrays]
        starts, total = buckets.segment_starts(lengths, arrays[0].itemsize)
        buffer = self.buffers.take(total, arrays[0].dtype)
        for array, start, following in zip(arrays, starts, [*starts[1:], total], strict=True):
            # The input may alias a TensorFlow buffer: it is copied, never reduced in place.
            buffer[start : start + array.size] = array.reshape(-1)
            # What lies between segments is summed too, and must not be somebody's infinities.
            buffer[start + array.size : following] = 0
        layout = [
            (start, start + length, array.shape)
            for array, start, length in zip(arrays, starts, lengths, strict=True)
        ]
        return buffer, layout

    def _count_step(self):
        self.group.step = (self.group.step or 0) + (not self._is_step_counted)
        self._is_step_counted = False

    def _sum_at_once(self, plan: list[list[int]], name: str, counts_step: bool) -> Callable[..., Any]:
        """Returns one host function for all buckets. It usually sends one message."""

        def sum_at_once(*arrays: np.ndarray) -> list[np.ndarray]:
            if counts_step:
                self._count_step()
            group, given = self.group, [[arrays[index] for index in bucket] for bucket in plan]
            if len(arrays) == 1 and arrays[0].size <= 1024:
                return [group.all_reduce(arrays[0], name=f"{name}/0")]
            carrier, carried = mixed_sums.carrier_of(given, group.size)
            dtype = given[carrier][0].dtype
            given[carrier] += [mixed_sums.encode(given[n], dtype, group.rank, group.size) for n in carried]
            futures, sums = [], {}
            for number in sorted(set(range(len(plan))) - set(carried)):
                buffer, layout = self._pack(given[number])
                futures.append(self._submit_all_reduce(buffer, f"{name}/{number}"))
                sums[number] = list(_unpack(buffer, layout))
            for future in futures:
                future.result()
            for number in reversed(carried):
                sums[number] = mixed_sums.decode(sums[carrier].pop(), given[number])
            results = list(arrays)
            for number, bucket in enumerate(plan):
                for index, total in zip(bucket, sums[number], strict=True):
                    results[index] = total
            return results

        return sum_at_once

    def _submit_sum(self, name, counts_step):
        def submit(*arrays):
            if counts_step:
                self._count_step()
            buffer, layout = self._pack(arrays)
            return self._submit_all_reduce(buffer, name), _unpack(buffer, layout)

        return submit

    def _submit_all_reduce(self, buffer: np.ndarray, name: str) -> Future:
        return self.group.submit_all_reduce(buffer, name=name, reduction=self.reduction_of(buffer.dtype))

    def _await(self, number):
        future, arrays, began = self._waiting.pop(int(number))
        future.result()
        self._transfers.append((min(began, future.finished_at), future.finished_at))
        return tuple(arrays)

    # --- from Python into the graph ------------------------------------------------------------------------------
    def after_earlier_collectives(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context whose operations wait for the collectives of the current graph."""
        graph = tf.compat.v1.get_default_graph()
        last = self._last.get(graph)
        return tf.control_dependencies([] if last is None else [graph.get_operation_by_name(last)])

    def continue_after(self, tensor: tf.Tensor) -> None:
        """Makes the later collectives of the current graph wait for a tensor too."""
        if not tf.executing_eagerly():
            with self.after_earlier_collectives():
                self._last[tensor.graph] = tf.identity(tensor).op.name

    @contextlib.contextmanager
    def in_separate_order(self) -> Iterator[None]:
        """Orders the collectives of the block among themselves only. The caller orders them with all others."""
        graph = tf.compat.v1.get_default_graph()
        last = self._last.pop(graph, None)
        try:
            yield
        finally:
            self._last[graph] = last

    def reserve(self) -> tuple[HostCall, tf.Operation]:
        """Reserves the next place among the graph's collectives for some whose inputs do not exist yet.

        Returns:
            A function like `call` that adds a collective at that place, and the operation that waits for them.
        """
        # These two are stateful in place of the collectives, which `tf.function` would run in order of creation.
        with tf.device(HOST), self.after_earlier_collectives():
            before = _stateful_mark()
            with tf.control_dependencies([before]):
                after = _stateful_mark().op
        self._last[after.graph] = after.name

        def call(
            function: Callable[..., Any], inputs: Sequence[tf.Tensor], like: Sequence[Any]
        ) -> list[tf.Tensor]:
            noted = self._noted(lambda _, *arrays: function(*arrays))
            outputs = _in_graph(noted, [before, *inputs], like, stateful=False)
            compat.run_after(after, outputs[0].op)
            return outputs

        return call, after

    def _noted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*arrays):
            began = time.time()
            try:
                results = function(*arrays)
                self.waited_until = time.time()
                self._waits.append((began, self.waited_until))
                return results
            except Exception as error:
                self._note_failure(error)
                raise

        return noted

    def call(self, function, inputs, like) -> list:
        """Runs a function that communicates on NumPy arrays; `like` gives dtype and static shape of each result."""
        noted = self._noted(function)
        if tf.executing_eagerly():
            results = noted(*[value.numpy() for value in inputs])
            return [
                tf.convert_to_tensor(result, template.dtype)
                for result, template in zip(results, like, strict=True)
            ]

        def in_graph(*arrays: np.ndarray) -> Any:
            try:
                return noted(*arrays)
            except self.quiet_errors as error:
                raise StopIteration(type(error).__name__) from None
            except errors.CollectiveError as error:
                if not (calls := self._quiet_calls[-1:]):
                    raise
                calls[0].append(error)
                raise StopIteration(type(error).__name__) from None

        with self.after_earlier_collectives():
            outputs = _in_graph(in_graph, inputs, like, stateful=True)
        self._last[outputs[0].graph] = outputs[0].op.name
        return outputs


def _in_graph(
    function: Callable[..., Any], inputs: Sequence[tf.Tensor], like: Sequence[Any], stateful: bool
) -> list[tf.Tensor]:
    with tf.device(HOST):
        outputs = tf.numpy_function(
            function, inputs, [template.dtype for template in like], stateful=stateful
        )
    outputs = list(outputs) if isinstance(outputs, (list, tuple)) else [outputs]
    for output, template in zip(outputs, like, strict=True):
        output.set_shape(template.shape)
    return outputs


def is_same_buffer(first: np.ndarray, second: np.ndarray) -> bool:
    """Returns whether writing to an array changes another of its shape."""
    return not first.size or (first.ctypes.data == second.ctypes.data and first.flags.writeable)


@functools.cache
def shares_buffers() -> bool:
    """Returns whether graphs pass tensors to NumPy functions without a copy, which TensorFlow does not promise."""

    def probe() -> bool:
        with tf.device(HOST):
            call = tf.function(lambda x: tf.numpy_function(is_same_buffer, [x, x], tf.bool), autograph=False)
            return bool(call.get_concrete_function(tf.TensorSpec([64]))(tf.zeros([64])))

    # In another thread, no graph, strategy or tape of the caller applies.
    with concurrent.futures.ThreadPoolExecutor(1) as executor:
        return executor.submit(probe).result()


def _dtypes_and_sizes(tensors: Sequence[tf.Tensor]) -> tuple[list[str], list[int]]:
    return [t.dtype.name for t in tensors], [(t.shape.num_elements() or 0) * t.dtype.size for t in tensors]


def _taken(values: collections.deque) -> list:
    """Empties a deque to which others may append meanwhile."""
    return [values.popleft() for _ in range(len(values))]


_HANDLE = tf.TensorSpec([], tf.int64)


def _unpack(buffer, layout):
    return tuple(buffer[start:end].reshape(shape) for start, end, shape in layout)


def _stateful_mark() -> tf.Tensor:
    """Returns the result of an operation that has no effect, and that `tf.function` runs in order."""
    if compat.is_op_determinism_enabled():  # TensorFlow then refuses to tell the time.
        return tf.numpy_function(lambda: np.float64(0), [], tf.float64, stateful=True)
    return tf.timestamp()
