"""What sends pushes to the ps, and applies those of a step there?

Each is one traced function. `compute` runs wholly on a worker and reads variables from the ps; `send` brings a push to
the ps; what `apply_function` returns runs on the ps alone, where everything it needs has arrived, so that the death of
a worker cannot leave it half done.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import (
    aggregation,
    deferred_updates,
    local_steps,
    loss_scales,
    own_apply,
    undivided,
)
from tfdist_ext._src.parameter_server.program import logs as logs_lib
from tfdist_ext._src.parameter_server.program.computation import WorkerComputation
from tfdist_ext._src.parameter_server.program.folding import Folding
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS, ReceivedPush, SparseParts
from tfdist_ext._src.parameter_server.program.occurrences import Repeats
from tfdist_ext._src.parameter_server.program.packing import on_their_ps
from tfdist_ext._src.parameter_server.program.pulled import is_sharded
from tfdist_ext._src.sharding import row_update, sparse_gradients
from tfdist_ext._src.sharding.storage import storage_of, to_rows
from tfdist_ext._src.step.keras import fused_updates

# A function for one count of pushes runs a little faster than the loop that serves all counts, but its graph grows with
# the count. Only small rounds get one, and complete rounds up to a larger size.
_MOST_UNROLLED, _MOST_UNROLLED_COMPLETE = 4, 16


class TrainProgram(WorkerComputation):
    """The traced functions of one step, for training or for evaluation; see `WorkerComputation`.

    Attributes:
        steps_locally: Whether workers train the copies that they have cached.
    """

    def __init__(self, *args, steps_locally: bool = False, **kwargs):
        super().__init__(*args, **kwargs)
        self.steps_locally = steps_locally
        self.logs: Any = None  # `LogReading`, once `apply_function` is traced.
        self._apply_functions: dict = {}
        self._counts: dict[int, tf.Tensor] = {}
        self._means: dict = {}
        self._send = self._join = None
        self._merge_functions: dict = {}
        self._local_step: Any = None

    @functools.cached_property
    def updates_directly(self) -> bool:
        """Whether computing a push already changes variables, as the step of a custom loop may."""
        return undivided.assigns(self.traced.function)

    @property
    def local_step(self):
        """`(cached, buckets) -> cached`: a worker's copies after a step on what it has just computed."""
        if self._local_step is None:
            self._local_step = local_steps.local_step(self)
        return self._local_step

    @property
    def join(self):
        """`(*buckets, *buckets) -> buckets`: two pushes of one worker and base version as one, summed."""
        if self._join is None:
            specs = self.bucket_specs()

            def join(*buckets):
                first, second = (
                    self.layout.unpack_here(w) for w in (buckets[: len(specs)], buckets[len(specs) :])
                )
                return self.layout.pack_again(aggregation.joined(first, second), buckets[: len(specs)])

            self._join = tf.function(join, autograph=False).get_concrete_function(*specs, *specs)
        return self._join

    def merge(self, is_on_ps: bool):
        """Returns `(*buckets, *buckets) -> buckets`: two pushes of one base version as one, see `aggregation.merged`.

        Args:
            is_on_ps: Whether it runs where pushes have been sent to, each tensor on its ps, or on their worker.
        """
        if is_on_ps not in self._merge_functions:
            specs = self.bucket_specs()
            unpack = self.layout.unpack if is_on_ps else self.layout.unpack_here

            def merge(*buckets):
                first, second = buckets[: len(specs)], buckets[len(specs) :]
                both = aggregation.merged(unpack(first), unpack(second), of_sums=self.traced.merging == "sum")
                return self.layout.pack_again(both, first, on_ps=is_on_ps)

            self._merge_functions[is_on_ps] = tf.function(merge, autograph=False).get_concrete_function(
                *specs, *specs
            )
        return self._merge_functions[is_on_ps]

    def bytes_pulled(self, counts) -> int | tf.Tensor:
        """Returns the bytes of the variables that one compute pulled, row numbers included."""
        dense = 0 if self._caches else self.plan.packing.num_bytes
        dense += sum(
            v.shape.num_elements() * compat.stored(v).dtype.size for v in self.traced.pulled.large_read
        )
        return dense + sum(
            tf.shape(count, tf.int64)[1] if tf.is_symbolic_tensor(count) else count.shape[1]
            for count in counts[1:]
        )

    def times(self, outputs) -> logs_lib.WorkerTimes | None:
        """Returns how long the worker took for one compute, or one half of it, of which these are the outputs."""
        return logs_lib.read_times(outputs[0].shape)

    @property
    def bytes_pulled_for_first_half(self) -> int:
        """Returns the bytes of the variables that a first half pulls, without the rows of tables."""
        return 0 if self._caches else self.plan.packing.num_bytes

    def bytes_pushed(self, buckets) -> int:
        """Returns the bytes of a push on its way to the ps, row numbers included."""
        return self.layout.num_bytes + self.layout.packing.varying_bytes(buckets)

    # --- send: from a worker to the ps -----------------------------------------------------------------------------
    @property
    def send(self):
        """`(*buckets) -> buckets`, the same tensors on their ps."""
        if self._send is None:
            groups = self.layout.packing.groups

            def send(*buckets):
                return on_their_ps(groups, buckets)

            self._send = tf.function(send, autograph=False).get_concrete_function(*self.bucket_specs())
        return self._send

    def bucket_specs(self) -> list[tf.TensorSpec]:
        """Returns the types of the tensors of a push."""
        _, outputs, _ = self.divide(self.traced.function.outputs)
        return [tf.TensorSpec(output.shape, output.dtype) for output in outputs]

    def _kept_specs(self):
        _, _, outputs = self.divide(self.traced.function.outputs)
        if self._caches:
            outputs = self.fetch.outputs[len(self.plan.packing.groups) :]
        return [tf.TensorSpec(output.shape, output.dtype) for output in outputs]

    # --- apply: on the ps -------------------------------------------------------------------------------------------
    def apply_function(self, num_pushes: int, is_fresh: bool, is_damped: bool):
        """Returns `(factor, pushes) -> [numbers, *other logs]`, traced at first use.

        Args:
            num_pushes: How many pushes make the step.
            is_fresh: Whether all of them were computed on the present version.
            is_damped: Whether the learning rate is multiplied by `factor`.
        """
        most = _MOST_UNROLLED_COMPLETE if num_pushes == self._round_size else _MOST_UNROLLED
        if num_pushes <= most or self.halves is not None or self._kept_specs():
            return self._traced_apply(num_pushes, is_fresh, is_damped, takes_count=False)
        capacity = max(num_pushes, self._strategy.max_workers)
        function = self._traced_apply(capacity, is_fresh, is_damped, takes_count=True)

        def padded(factor: tf.Tensor, pushes: list[list[tf.Tensor]]) -> list[tf.Tensor]:
            if num_pushes not in self._counts:
                self._counts[num_pushes] = tf.constant(num_pushes)
            return function(factor, pushes + pushes[:1] * (capacity - num_pushes), self._counts[num_pushes])

        return padded

    def _traced_apply(self, num_pushes: int, is_fresh: bool, is_damped: bool, takes_count: bool) -> Any:
        key = (num_pushes, is_fresh, is_damped, takes_count)
        if key not in self._apply_functions:
            self._version = self._strategy.version_variable()
            specs = [[*self.bucket_specs(), *self._kept_specs()] for _ in range(num_pushes)]
            factor, count = tf.TensorSpec([], tf.float32), [tf.TensorSpec([], tf.int32)] * takes_count

            def apply(factor: tf.Tensor, pushes: list, *count: tf.Tensor) -> list[tf.Tensor]:
                compat.return_early()
                return self._apply_all(factor if is_damped else None, pushes, is_fresh, *count)

            with tf.device(FIRST_PS):
                self._apply_functions[key] = tf.function(apply, autograph=False).get_concrete_function(
                    factor, specs, *count
                )
        return self._apply_functions[key]

    def folding(self) -> Folding:
        """Returns what combines any number of pushes of this program."""
        return Folding(self.layout, self.traced.fixed_share, self.traced.merging == "sum")

    def note_applied(self) -> None:
        """Counts a step that was applied."""
        self._strategy.num_steps_applied += 1

    def was_applied_on_servers(self) -> bool:
        """Returns True where a call of `apply_function` did its work though it raised, or was interrupted."""
        return (
            bool(self._apply_functions) and int(self._version.read_value()) > self._strategy.num_steps_applied
        )

    def _apply_all(self, factor, pushes, is_fresh, count=None):
        # All of it is on the ps already: what was admitted was sent before, so that no worker takes part here.
        with tf.device(FIRST_PS):
            buckets = [self._pinned(tensors) for tensors in pushes]
            if count is None:
                received = [self.layout.unpack(tensors[: self.traced.num_buckets]) for tensors in buckets]
                kept = [tensors[self.traced.num_buckets :] for tensors in buckets]
                outputs = self.apply_received(received, factor, is_fresh, kept, self.traced.fixed_share)
            else:
                outputs = self.apply_received([self.folding().fold_first(count, buckets)], factor, is_fresh)
            if self._trains:
                self._version.assign_add(1)
            return outputs

    def apply_received(
        self,
        received: Sequence[ReceivedPush],
        factor: tf.Tensor | None,
        is_fresh: bool | tf.Tensor,
        kept: Sequence[Any] = (),
        fixed_share: float | None = None,
    ) -> list[tf.Tensor]:
        """Adds one update to the current graph, and returns the tensors of its logs; see `apply_function`."""
        with tf.device(FIRST_PS):
            by_weight = aggregation.shares_of(received)
            shares = aggregation.shares_of(received, fixed_share) if fixed_share else by_weight
            updated = aggregation.new_values(self.layout, received, by_weight, shares, is_fresh)
            halved = self.halves is not None
            logs = aggregation.resolve_logs(self.layout, received, by_weight if halved else shares, updated)
            self.logs = logs_lib.LogReading(logs)
            outputs, self.logs.outputs = self.logs.outputs, []
            for application in range(len(self.layout.applications)):
                self._apply_one(application, received, shares, factor, kept, is_fresh)
            for variable, value in updated:
                variable.assign(value)
            deferred_updates.assign(self.traced.deferred)
            return outputs

    def _pinned(self, tensors):
        groups = self.layout.packing.groups
        buckets = on_their_ps(groups, tensors[: self.traced.num_buckets])
        kept = tensors[self.traced.num_buckets :]
        return buckets + (on_their_ps(self.plan.packing.groups, kept) if kept else [])

    def _apply_one(self, application, received, shares, factor, kept, is_fresh):
        _, variables = self.layout.applications[application]
        parts, whole, call = {}, [], self.layout.calls[application]
        storages = list(map(storage_of, variables))
        sums = [aggregation.sum_gradients(received, shares, application, i) for i in range(len(variables))]
        is_distinct = True
        for own, kind, variable in zip(sums, self.layout.gradient_parts[application], variables, strict=True):
            if isinstance(kind, SparseParts):
                with tf.device(own[0].device):
                    own[:] = [kind.repeats.for_update(part, variable.shape[0]) for part in own]
                is_distinct &= kind.repeats is Repeats.SUMMED
        for storage, per_shard in zip(storages, to_rows(call.optimizer, storages, sums), strict=True):
            gradient = storage.join_rows(per_shard)
            parts[id(gradient)] = per_shard
            whole.append(gradient)
        if self._compensation is not None and not is_fresh:
            whole = self._compensation.compensate(whole, variables, self.plan, kept, self._means)

        def gradients_of(variable, gradient):
            known = parts.get(id(gradient))
            return known if known is not None else storage_of(variable).split_rows(gradient)

        by_parts = any(
            is_sharded(v) or isinstance(g, tf.IndexedSlices) for g, v in zip(whole, variables, strict=True)
        )
        sparse_gradients.report_dense_updates(call.optimizer, whole, variables)
        is_distinct &= not own_apply.overrides_apply(call.optimizer)
        scales = [one.scale(application) for one in received]
        with contextlib.ExitStack() as stack:
            for part in own_apply.parts_of(call.optimizer):
                if by_parts:
                    stack.enter_context(row_update.updating_shards_and_rows(part, gradients_of, is_distinct))
                    stack.enter_context(compat.reading_iterations_once(part))
                elif self._strategy.num_workers > 1 and not self.is_sequential:
                    stack.enter_context(fused_updates.fusing(part, use_xla=False))
                stack.enter_context(compat.scaled_learning_rate(part, factor))
            stack.enter_context(self._strategy.extended.applying())
            scale = None if scales[0] is None else tf.reduce_max(tf.stack(scales))
            loss_scales.apply_unscaled(call, whole, variables, scale)
