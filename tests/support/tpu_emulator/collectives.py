"""The TPU's collectives, whose XLA kernels only the TPU build has, in terms of `XlaAllReduce`."""

import functools

import tensorflow as tf
from tensorflow.compiler.tf2xla.ops import gen_xla_ops
from tensorflow.core.framework import function_pb2
from tensorflow.python.eager import context


def register(function: function_pb2.FunctionDef, num_replicas: int) -> str:
    """Replaces the collectives of a function and of its callees, registers the results, and returns the new name."""
    runtime = context.context()
    function.signature.name += f"_on_{num_replicas}_cores"
    for node in function.node_def:
        node.ClearField("device")
        for attribute in node.attr.values():
            for callee in [attribute.func] if attribute.HasField("func") else attribute.list.func:
                definition = function_pb2.FunctionDef()
                definition.CopyFrom(runtime.get_function_def(callee.name))
                callee.name = register(definition, num_replicas)
        if node.op == "CrossReplicaSum":
            node.op, node.attr["reduce_op"].s, node.attr["mode"].s = "XlaAllReduce", b"Add", b"CrossReplica"
        elif node.op == "AllToAll":
            names = ("concat_dimension", "split_dimension", "split_count")
            _call_instead(node, _all_to_all, num_replicas, *(node.attr[name].i for name in names))
        elif node.op == "CollectivePermute":
            _call_instead(node, _permute, num_replicas)
    if not runtime.has_function(function.signature.name):
        runtime.add_function_def(function)
    return function.signature.name


def _call_instead(node, substitute, *settings):
    dtype = node.attr["T"].type
    node.ClearField("attr")
    node.op = "StatefulPartitionedCall"
    node.attr["f"].func.name = _traced(substitute, dtype, settings).name
    node.attr["Tin"].list.type.extend([dtype, tf.int32.as_datatype_enum])
    node.attr["Tout"].list.type.append(dtype)


@functools.cache
def _traced(substitute, dtype, settings):
    function = tf.function(lambda value, replicas: substitute(value, replicas, *settings), autograph=False)
    return function.get_concrete_function(tf.TensorSpec(None, dtype), tf.TensorSpec([None, None], tf.int32))


def _stacked(value, num_replicas):
    """Returns the values of all replicas. The maximum of a value's bits and zeros is exact."""
    if value.dtype.size < 4:
        wide = tf.cast(value, tf.float32 if value.dtype.is_floating else tf.int32)
        return tf.cast(_stacked(wide, num_replicas), value.dtype)
    bits, own = tf.bitcast(value, tf.uint32), gen_xla_ops.xla_replica_id()
    placed = tf.stack([bits * tf.cast(own == replica, tf.uint32) for replica in range(num_replicas)])
    everyone = gen_xla_ops.xla_all_reduce(placed, [list(range(num_replicas))], "Max", "CrossReplica")
    return tf.bitcast(everyone, value.dtype)


def _all_to_all(value, groups, num_replicas, concat_dimension, split_dimension, split_count):
    place = tf.argmax(tf.reshape(groups, [-1]) == gen_xla_ops.xla_replica_id())
    peers = tf.gather(_stacked(value, num_replicas), tf.gather(groups, place // split_count))
    received = [
        tf.gather(tf.stack(tf.split(sent, split_count, split_dimension)), place % split_count)
        for sent in tf.unstack(peers, split_count)
    ]
    return tf.concat(received, concat_dimension)


def _permute(value, pairs, num_replicas):
    is_target = pairs[:, 1] == gen_xla_ops.xla_replica_id()
    received = tf.gather(_stacked(value, num_replicas), tf.gather(pairs[:, 0], tf.argmax(is_target)))
    return tf.where(tf.reduce_any(is_target), received, tf.zeros_like(value))
