"""The queues and tables on the servers that connect the workers' loops with the servers' loop."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.parameter_server.update_policies.scheduler import Ticket

TICKET_LENGTH = len(Ticket(worker=0, loop=0).flat())
_TICKET_TYPES = [tf.int64, tf.variant]


@functools.cache
def _ticket_queues(device: str, num_workers: int) -> tf.Tensor:
    """Returns the handles of one unbounded queue per worker. All models of the process share them."""

    def create() -> tf.Tensor:
        with tf.device(device):
            names = (f"tfdist_ext_tickets_{worker}" for worker in range(num_workers))
            return tf.stack(
                [tf.raw_ops.FIFOQueueV2(component_types=_TICKET_TYPES, shared_name=n) for n in names]
            )

    with tf.device(device):
        return tf.function(create, autograph=False)()


class Channel:
    """The tickets and stored pushes of one server. The methods add operations to a graph, on that server.

    Tensors are passed by reference inside variants, so neither a ticket nor a stored push is copied.

    Args:
        device: The server.
        num_workers: The number of workers, including spares.
    """

    def __init__(self, device: str, num_workers: int):
        self.device = device
        self._queues = _ticket_queues(device, num_workers)
        with tf.device(device):
            self._pushes = tf.raw_ops.AnonymousMutableHashTable(key_dtype=tf.int64, value_dtype=tf.variant)

    def queue_of(self, worker: tf.Tensor) -> tf.Tensor:
        """Returns the handle of a worker's queue."""
        with tf.device(self.device):
            return tf.raw_ops.GatherV2(params=self._queues, indices=worker, axis=0)

    def issue(self, ticket: tf.Tensor, variables: tf.Tensor) -> tf.Operation:
        """Enqueues a ticket, with the result of `wrap` for the variables that its worker needs."""
        with tf.device(self.device):
            return tf.raw_ops.QueueEnqueueV2(handle=self.queue_of(ticket[0]), components=[ticket, variables])

    def receive(self, queue: tf.Tensor, loop: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """Waits without a thread for the next ticket of a loop or a later one. Returns it and the variables."""

        def dequeue(*_: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
            ticket, variables = tf.raw_ops.QueueDequeueV2(handle=queue, component_types=_TICKET_TYPES)
            ticket.set_shape([TICKET_LENGTH])
            variables.set_shape([])
            return ticket, variables

        with tf.device(self.device):
            return tf.while_loop(
                lambda ticket, _: ticket[1] < loop, dequeue, dequeue(), parallel_iterations=1
            )

    def store(self, push_id: tf.Tensor, tensors: Sequence[tf.Tensor]) -> tf.Operation:
        """Stores this server's part of a push, in one operation."""
        with tf.device(self.device):
            return tf.raw_ops.LookupTableInsertV2(
                table_handle=self._pushes, keys=push_id, values=wrap(tensors)
            )

    def read(self, push_id: tf.Tensor, specs: Sequence[tf.TensorSpec]) -> list[tf.Tensor]:
        """Returns what `store` was given."""
        with tf.device(self.device):
            missing = tf.raw_ops.OptionalNone()
            found = tf.raw_ops.LookupTableFindV2(
                table_handle=self._pushes, keys=push_id, default_value=missing
            )
            return unwrap(found, specs)

    def delete(self, push_ids: tf.Tensor) -> tf.Operation:
        """Deletes pushes. Unknown IDs are ignored."""
        with tf.device(self.device):
            return tf.raw_ops.LookupTableRemoveV2(table_handle=self._pushes, keys=push_ids)

    def clear(self) -> tf.Operation:
        """Deletes all pushes, including parts that a worker stored just before it died."""
        with tf.device(self.device):
            keys, _ = tf.raw_ops.LookupTableExportV2(
                table_handle=self._pushes, Tkeys=tf.int64, Tvalues=tf.variant
            )
            return self.delete(keys)


def wrap(tensors: Sequence[tf.Tensor]) -> tf.Tensor:
    """Returns a scalar that refers to any number of tensors."""
    return tf.raw_ops.OptionalFromValue(components=list(tensors)) if tensors else tf.raw_ops.OptionalNone()


def unwrap(wrapped: tf.Tensor, specs: Sequence[tf.TensorSpec]) -> list[tf.Tensor]:
    """Returns the tensors of `wrap`."""
    if not specs:
        return []
    dtypes, shapes = [spec.dtype for spec in specs], [spec.shape for spec in specs]
    return tf.raw_ops.OptionalGetValue(optional=wrapped, output_types=dtypes, output_shapes=shapes)
