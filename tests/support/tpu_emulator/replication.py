"""Takes the place of `tpu.replicate`: the host reads the operands, calls the program, and writes the variables."""

import functools

import tensorflow as tf
from tensorflow.python.framework import func_graph
from tensorflow.python.util import variable_utils

from tests.support.tpu_emulator import lowering, runtime
from tests.support.tpu_emulator.cluster import Cluster, variable_dtype


class _StepGraph(func_graph.FuncGraph):
    """Copies the constants that it captures. They are compile-time constants on a TPU too."""

    def capture(self, tensor, name=None, shape=None):
        if tf.is_symbolic_tensor(tensor) and tensor.graph is self.outer_graph and tensor.op.type == "Const":
            with self.as_default(), self.control_dependencies(None):
                return tf.constant(tf.get_static_value(tensor), tensor.dtype)
        return super().capture(tensor, name, shape)


def replicate(original, computation, inputs=None, *args, **kwargs):
    """Traces TensorFlow's own `tpu.replicate` into a separate graph, and adds a call of it to the current one."""
    inputs = variable_utils.convert_variables_to_tensors([[]] if inputs is None else inputs)
    results = []

    def trace():
        results.extend(original(computation, inputs, *args, **kwargs))
        return list(filter(tf.is_symbolic_tensor, tf.nest.flatten(results, expand_composites=True)))

    graph = func_graph.func_graph_from_py_func("tpu_step", trace, (), {}, func_graph=_StepGraph("tpu_step"))
    outputs = _call(Cluster(graph))

    def on_host(leaf):
        if isinstance(leaf, tf.Operation):
            return tf.no_op()
        if not tf.is_symbolic_tensor(leaf):
            return leaf
        shard = leaf.op.inputs[0]
        output = outputs[shard.op][shard.value_index]
        output.set_shape(leaf.shape)
        return output

    return tf.nest.map_structure(on_host, results, expand_composites=True)


def _call(cluster):
    """Returns the values on all replicas for each `TPUReplicatedOutput`."""
    replicas = range(cluster.num_replicas)
    external = {inner.ref(): outer for outer, inner in cluster.graph.captures}

    def on_host(tensor):
        value = external.get(tensor.ref())
        return tf.constant(tf.get_static_value(tensor), tensor.dtype) if value is None else value

    def read(operand, replica):
        source = operand.sources[replica]
        if source.dtype != tf.resource:
            return on_host(source)
        with tf.device(f"CPU:{replica}" if operand.is_packed else None):
            return tf.raw_ops.ReadVariableOp(resource=on_host(source), dtype=variable_dtype(source))

    operands = [] if cluster.failure else cluster.operands
    values = [read(operand, replica) for operand in operands for replica in replicas]
    written = [operand for operand in operands if operand.is_written]
    dtypes = [op.outputs[0].dtype for op in cluster.outputs]
    dtypes += [variable_dtype(operand.sources[0]) for operand in written]
    flat = tf.numpy_function(_program(cluster), values, [dtype for dtype in dtypes for _ in replicas])
    results = [flat[i * len(replicas) : (i + 1) * len(replicas)] for i in range(len(dtypes))]

    for operand, copies in zip(written, results[len(cluster.outputs) :], strict=True):
        for replica in replicas if operand.is_replicated else [0]:
            with tf.device(f"CPU:{replica}" if operand.is_packed else None):
                tf.raw_ops.AssignVariableOp(resource=on_host(operand.sources[replica]), value=copies[replica])
    return dict(zip(cluster.outputs, results, strict=False))


def _program(cluster):
    """Returns a function from the operands to the results, each with one array for every replica."""
    count = cluster.num_replicas

    @functools.cache
    def compiled(shapes):
        return runtime.Executable(lowering.lower(cluster, shapes), count)

    def run(*values):
        operands = [values[start : start + count] for start in range(0, len(values), count)]
        shapes = [sorted({copy.shape for copy in copies}) for copies in operands]
        if differing := [found for found in shapes if len(found) > 1]:
            raise lowering.CompilationError(f"An input has the shapes {differing[0]} on different replicas.")
        results = compiled(tuple(found[0] for found in shapes))(operands)
        # XLA appends its own copies of the updated variables.
        return [copy for copies in results[: cluster.num_results] for copy in copies]

    return run
