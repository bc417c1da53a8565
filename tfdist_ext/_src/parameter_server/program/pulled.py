"""Where does a worker's compute find the variables?

They live on the ps. Small ones are pulled packed, large ones one by one and only when the model reads them, and of an
embedding table only the rows that the batch touches. Layers read all of them through a `WorkerCapture`, and
gradient tapes are told that what was pulled is the variable.
"""

from __future__ import annotations

from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, graph_times
from tfdist_ext._src.parameter_server.program.logs import is_timed
from tfdist_ext._src.parameter_server.program.packing import Packing
from tfdist_ext._src.parameter_server.program.row_exchange import RowExchange
from tfdist_ext._src.parameter_server.program.worker_device import HOST
from tfdist_ext._src.sharding.lookups import rows as rows_lib
from tfdist_ext._src.sharding.lookups.batch import Batch
from tfdist_ext._src.sharding.lookups.stacks import Found, Lookup
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.variable import is_sharded, join_shards, layout_of, shards_of

_ROWS_ABOVE_BYTES = 256 << 10


def is_large(variable) -> bool:
    """Returns True for a variable that travels by itself, and as an embedding table by rows."""
    return (
        not storage_of(variable).is_plain
        or variable.shape.num_elements() * compat.stored(variable).dtype.size >= _ROWS_ABOVE_BYTES
    )


class PullPlan:
    """Which variables of a model are pulled packed: the small ones.

    Args:
        variables: Keras variables that compute may read.
        transfer_dtype: Dtype in which trainable floats are transferred, or None. A step may assign to the others, and
            rounding would swallow the small changes of a moving average.
        whole: Large variables that are pulled like small ones; what lies in shards is not.

    Attributes:
        outer_graph: The graph that calls the step in a loop and pulls for all its batches, or None.
    """

    def __init__(self, variables, transfer_dtype: tf.DType | None = None, whole=()):
        also = {id(variable) for variable in whole if not is_sharded(variable)}
        unique = {id(variable): variable for variable in variables}
        self.variables = [
            v
            for v in unique.values()
            if (id(v) in also or not is_large(v)) and compat.stored(v).dtype != tf.string
        ]
        self.large = [v for v in unique.values() if is_large(v) and id(v) not in also]
        self.transfer_dtype = transfer_dtype
        self.outer_graph: tf.Graph | None = None
        self.packing = Packing(
            [tf.TensorSpec(compat.stored(v).shape, compat.stored(v).dtype) for v in self.variables],
            [compat.stored(v).device for v in self.variables],
            [transfer_dtype if v.trainable else None for v in self.variables],
        )

    def read_on_ps(self, device: str | None = None) -> list[tf.Tensor]:
        """Reads and packs the small variables of one ps or of all, each group on its ps."""
        return self.once_per_call(lambda: self._read_groups(device))

    def once_per_call(self, read: Callable[[], list[tf.Tensor]]) -> list[tf.Tensor]:
        """Returns `read()`. For a step in a loop, the values are transferred to the worker before the loop."""
        if self.outer_graph is None:
            return read()
        with self.outer_graph.as_default(), tf.device(HOST):
            return [tf.identity(value) for value in read()]

    def _read_groups(self, device: str | None) -> list[tf.Tensor]:
        values: list = [None] * len(self.variables)
        buckets = []
        for group in self.packing.groups:
            if device not in (None, group.device):
                continue
            with tf.device(group.device):
                for member in group.members:
                    values[member] = compat.stored(self.variables[member]).read_value()
                buckets.append(self.packing.pack_group(group, values))
        return buckets


class Pulled:
    """The variables of one trace of compute.

    Args:
        plan: What is pulled packed.
        buckets: What `plan.read_on_ps` returned, or tensors of those types that were fetched before.
        graph: Graph of the trace, in which everything is read, wherever the model asks for it.

    Attributes:
        arrivals: Times at which something came from the ps.
        touched: The table of each lookup by rows.
        row_bytes: For each completed exchange, the bytes of its IDs and rows.
        varying: The rows that each lookup has fetched.
    """

    def __init__(self, plan: PullPlan, buckets, graph):
        self._plan = plan
        self._graph = graph
        self.arrivals: list[tf.Tensor] = []
        values = plan.packing.unpack([self._here(bucket, in_order=True) for bucket in buckets])
        self._values = {id(v): value for v, value in zip(plan.variables, values, strict=True)}
        self.large_read: list = []
        self.touched: list[keras.Variable] = []
        self._exchange = RowExchange(plan.transfer_dtype, self._here)
        self.row_bytes = self._exchange.num_bytes
        self.varying: list[tf.Tensor] = []
        self._batch: Batch | None = None

    @property
    def reads_here(self) -> bool:
        """True in the graph of compute itself, False in that of a loop, a branch or a function inside."""
        return tf.compat.v1.get_default_graph() is self._graph

    def value(self, variable) -> tf.Tensor:
        """Returns the pulled value, unknown to gradient tapes."""
        value = self._values.get(id(variable))
        if value is None:
            with (
                self._graph.as_default(),
                tf.control_dependencies(None),
                compat.no_recording(),
                tf.device(HOST),
            ):
                value = self._read_alone(variable)
            self._values[id(variable)] = value
            self.large_read.append(variable)
        return value

    def watched_value(self, variable) -> tf.Tensor:
        """Returns the pulled value so that the gradient of what is computed from it is the variable's."""
        value = self.value(variable)
        if not variable.trainable:
            return value
        # In the graph of compute, also where a loop or a branch asks: a gradient leaves an inner graph only by what it
        # has captured from outside.
        with self._graph.as_default():
            with tf.control_dependencies(None), compat.no_recording():
                value = tf.identity(value)
            compat.record_read(compat.stored(variable), value)
        return value

    def _read_shards(self, variable: keras.Variable) -> list[tf.Tensor]:
        parts = []
        for shard in shards_of(variable):
            with tf.device(shard.device):
                value = shard.read_value()
                parts.append(self._shortened(value) if variable.trainable else value)
        return parts

    def _read_alone(self, variable) -> tf.Tensor:
        parts = self._plan.once_per_call(lambda: self._read_shards(variable))
        parts = [tf.cast(self._here(part), compat.stored(variable).dtype) for part in parts]
        return parts[0] if len(parts) == 1 else join_shards(parts, layout_of(compat.stored(variable)))

    def _here(self, value: tf.Tensor, in_order: bool = False) -> tf.Tensor:
        """Returns on the worker what a ps has sent, once the time was taken at which it came."""
        value = tf.identity(value)
        if not is_timed():
            return value
        self.arrivals.append(graph_times.time_after(value))
        # An exchange of rows is built after the operations that use it, so program order could form a cycle.
        if not in_order:
            compat.run_independently(self.arrivals[-1].op)
        return graph_times.begun_after(self.arrivals[-1], value)

    def _shortened(self, value):
        bucket = self._plan.transfer_dtype
        return tf.cast(value, bucket) if bucket is not None and value.dtype.is_floating else value

    def rows(self, variable: keras.Variable, ids: tf.Tensor, keeps_repeats: bool = False) -> tf.Tensor:
        """Looks up and validates IDs of any shape in a large or sharded table. Each row is fetched once.

        With `keeps_repeats` the gradient has a row for each ID, and otherwise for each distinct one.
        """

        def rows_of(flat: tf.Tensor) -> tf.Tensor:
            lookup = Lookup(storage_of(variable), flat)
            found = self.find(lookup)
            if keeps_repeats:
                with compat.no_recording():
                    found = Found(tf.gather(found.rows, found.places))
            return rows_lib.rows_of(lookup, found, variable.trainable)

        return rows_lib.in_shape_of(ids, rows_of, HOST)

    def find(self, lookup: Lookup) -> Found:
        """Returns the result of a lookup, in an exchange with other lookups if possible."""
        with compat.no_recording(), tf.device(HOST):
            if self._batch is None or not self._batch.accepts(lookup):
                self.complete_lookups()
                self._batch = Batch(self._exchange, tf.no_op())
            found = self._batch.add(lookup)
        self.varying.append(found.rows)
        self.touched.append(lookup.table.variable)
        return found

    def complete_lookups(self) -> None:
        """Builds the exchange for the calls of `find` so far. Must be called after the step."""
        batch, self._batch = self._batch, None
        if batch is not None:
            with tf.device(HOST):
                batch.build()
