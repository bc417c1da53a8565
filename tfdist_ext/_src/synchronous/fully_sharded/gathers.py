"""Gathers sharded weights, in the same order on all workers."""

from __future__ import annotations

import dataclasses
import itertools
import weakref
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import reachable
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding import exchange
from tfdist_ext._src.sharding.partition import Partition

_HOST = "/device:CPU:0"
_OUTSIDE = "outside of steps (make the same calls on every worker, and none in an input pipeline)"


class Weight(Protocol):
    """A sharded weight, whose `number` is the same on all workers. Its name may not be."""

    name: str
    number: int
    shape: tf.TensorShape
    dtype: tf.DType
    partition: Partition

    def read_part(self) -> tf.Tensor:
        """Returns this worker's shard, as the output of a `ReadVariableOp`."""


@dataclasses.dataclass
class _Order:
    """The state of one group of workers.

    Attributes:
        token: A resource whose writes `tf.function` keeps in program order, also across loops and functions.
        numbers: Numbers the weights.
        latest: The name of the latest whole weight in each graph that is being traced.
    """

    token: tf.Tensor
    numbers: Iterator[int] = dataclasses.field(default_factory=itertools.count)
    latest: weakref.WeakKeyDictionary[tf.Graph, str] = dataclasses.field(
        default_factory=weakref.WeakKeyDictionary
    )


_orders: weakref.WeakKeyDictionary[HostCollectives, _Order] = weakref.WeakKeyDictionary()


def _order_of(host: HostCollectives) -> _Order:
    if host not in _orders:
        with tf.init_scope(), tf.device(_HOST):
            token = tf.raw_ops.VarHandleOp(dtype=tf.bool, shape=[], shared_name=compat.ANONYMOUS_NAME)
        _orders[host] = _Order(token)
    return _orders[host]


def next_number(host: HostCollectives) -> int:
    """Returns the number of a new weight. Runs on every worker."""
    return next(_order_of(host).numbers)


def take_turn(host: HostCollectives) -> tf.Operation:
    """Orders the collectives before and after this point of a graph with those of enclosing and enclosed graphs."""
    with tf.device(_HOST), host.after_earlier_collectives():
        turn = tf.raw_ops.AssignVariableOp(resource=_order_of(host).token, value=True)
        with tf.control_dependencies([turn]):
            host.continue_after(tf.constant(True))
    return turn


def begin(weights: Sequence[Weight], parts: Sequence[tf.Tensor], label: str) -> Callable[[], list[tf.Tensor]]:
    """Starts to gather weights. The result waits for them, and errors show the label."""
    # Workers that ask for different weights of one shape must get an error, and not a mixture of both.
    key = zlib.crc32(repr([weight.number for weight in weights]).encode())
    partitions = [weight.partition for weight in weights]
    return exchange.begin_all_gather(parts, partitions, f"gather {key:x} of sharded weights, {label}")


def gather_now(weight: Weight) -> tf.Tensor:
    """Gathers a weight at this point of an eager program, or of a graph that is no step. Runs on every worker."""
    if tf.executing_eagerly():
        with compat.no_recording():
            return begin([weight], [weight.read_part()], _OUTSIDE)()[0]
    if compat.is_compiling():
        raise NotImplementedError(
            f"`{weight.name}` is sharded over workers, and XLA cannot compile its gather. Pass `jit_compile=False` "
            "to `compile` or `tf.function`."
        )
    host, graph = weight.partition.host, tf.compat.v1.get_default_graph()
    if compat.in_dataset_function():
        raise NotImplementedError(
            f"`{weight.name}` is sharded over workers, so a `tf.data` function cannot use it. Call its layer in the "
            "step, or create it outside of `strategy.scope()`."
        )
    latest = _order_of(host).latest
    # Unless it waits for the uses of the previous weight, a worker soon holds all of them.
    previous = [graph.get_operation_by_name(latest[graph])] if graph in latest else []
    with compat.no_recording(), tf.control_dependencies(reachable(previous, _consumers)):
        take_turn(host)
        (whole,) = begin([weight], [weight.read_part()], _OUTSIDE)()
        take_turn(host)
        whole = tf.raw_ops.PreventGradient(
            input=whole,
            message=f"`{weight.name}` is sharded over workers. Outside of steps, open the tape in the same "
            "`tf.function`, branch or loop body that uses the weight.",
        )
    latest[graph] = whole.op.name
    return whole


def _consumers(op: tf.Operation) -> list[tf.Operation]:
    return [consumer for output in op.outputs for consumer in output.consumers()]
