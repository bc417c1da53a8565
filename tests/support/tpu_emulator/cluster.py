"""Finds the part of a traced step that runs on the TPU, and turns it into the function of one replica."""

import dataclasses

import tensorflow as tf
from tensorflow.core.framework import function_pb2
from tensorflow.python.eager.polymorphic_function import concrete_function
from tensorflow.python.framework import auto_control_deps_utils
from tensorflow.python.ops import handle_data_util


@dataclasses.dataclass
class Operand:
    """A value or a variable that the host gives to the program.

    Attributes:
        tensor: The tensor that the cluster uses.
        sources: The placeholder or constant behind it on each replica.
        is_replicated: Whether each replica has its own.
        is_packed: Whether one handle stands for the variables of all replicas.
        is_written: Whether it is a variable that the cluster may change.
    """

    tensor: tf.Tensor
    sources: list[tf.Tensor]
    is_replicated: bool
    is_packed: bool
    is_written: bool


def variable_dtype(handle: tf.Tensor) -> tf.DType | None:
    """Returns the dtype of a variable, and None for another resource."""
    found = handle_data_util.get_resource_handle_data(handle).shape_and_type
    return tf.as_dtype(found[0].dtype) if len(found) == 1 else None


class Cluster:
    """The operations of a graph that `tpu.replicate` marked, without those that nothing needs.

    Attributes:
        graph: The graph.
        step: The graph as a function.
        num_replicas: Number of replicas.
        num_cores: Number of cores of the TPU, which a device assignment may leave unused.
        outputs: The `TPUReplicatedOutput` operations.
        operands: The values, and then the variables.
        num_results: Number of outputs and written variables.
        failure: Why the host cannot call the cluster, or None.
    """

    def __init__(self, graph):
        self.graph = graph
        for tensor in graph.inputs:
            if tensor.dtype == tf.resource and variable_dtype(tensor) is not None:
                # The runtime gives these to the bridge, which has no kernel for `VariableShape` and must fold it.
                (variable,) = handle_data_util.get_resource_handle_data(tensor).shape_and_type
                tensor.op._set_type_list_attr("_handle_dtypes", [tf.as_dtype(variable.dtype)])
                tensor.op._set_shape_list_attr("_handle_shapes", [tf.TensorShape(variable.shape)])
        self.step = concrete_function.ConcreteFunction.from_func_graph(graph, None, {})
        everything = graph.get_operations()
        (metadata,) = [op for op in everything if op.type == "TPUReplicateMetadata"]
        self.num_replicas = metadata.get_attr("num_replicas")
        topology = metadata.get_attr("topology")
        self.num_cores = (
            tf.tpu.experimental.Topology(topology).num_tpus_per_task if topology else self.num_replicas
        )
        self.outputs = [op for op in everything if op.type == "TPUReplicatedOutput"]
        self._effects = [op for op in graph.control_outputs if "_tpu_replicate" in op.node_def.attr]

        needed, pending = set(), [*self._effects, *(op.inputs[0].op for op in self.outputs)]
        while pending:
            if (op := pending.pop()) not in needed:
                needed.add(op)
                if op.type != "TPUReplicatedInput":
                    pending += [*op.control_inputs, *(tensor.op for tensor in op.inputs)]
        # A small eager tensor is captured as a constant, which is an input of the graph too.
        inputs = {tensor.op for tensor in graph.inputs}
        entries = [
            op for op in everything if op in needed and (op.type == "TPUReplicatedInput" or op in inputs)
        ]
        self._names = {op.name for op in needed.difference(entries)}
        written = {
            handle.ref()
            for op in needed.difference(entries)
            for handle in auto_control_deps_utils.get_read_write_resource_inputs(op)[1]
        }
        self.operands = [self._operand(op, op.outputs[0].ref() in written) for op in entries]
        self.operands.sort(key=lambda operand: operand.tensor.dtype == tf.resource)
        self.num_results = len(self.outputs) + sum(operand.is_written for operand in self.operands)
        self.failure = next(filter(None, map(_failure, self.operands)), None)
        for op in needed.difference(entries):
            if "_tpu_replicate" not in op.node_def.attr and any(x.dtype == tf.resource for x in op.inputs):
                self.failure = f"{op.name} uses a variable of the TPU, but is not part of its program."
        if metadata.get_attr("num_cores_per_replica") > 1:
            self.failure = "The emulator has only one core for each replica."

    def _operand(self, op, is_written):
        sources = list(op.inputs or op.outputs)
        if len(sources) == 1:
            sources *= self.num_replicas
        is_replicated = op.type == "TPUReplicatedInput"
        return Operand(
            op.outputs[0], sources, is_replicated, is_replicated and op.get_attr("is_packed"), is_written
        )

    def function(self) -> function_pb2.FunctionDef:
        """Returns a function from the operands to the outputs and the final values of the written variables."""
        traced, made = self.step.function_def, function_pb2.FunctionDef()
        made.signature.name, made.signature.is_stateful = traced.signature.name, True
        arguments = {
            tensor.op.name: argument.name
            for tensor, argument in zip(self.graph.inputs, traced.signature.input_arg, strict=True)
        }
        renamed = {}
        for index, operand in enumerate(self.operands):
            name = operand.tensor.op.name
            renamed[arguments.get(name, f"{name}:output:0")] = f"operand_{index}"
            made.signature.input_arg.add(name=f"operand_{index}", type=operand.tensor.dtype.as_datatype_enum)

        nodes = {node.name: node for node in traced.node_def}
        for node in traced.node_def:
            if node.name in self._names:
                inputs = [
                    renamed.get(name, name)
                    for name in node.input
                    if name[0] != "^" or name[1:] in self._names
                ]
                op, attributes = ("NoOp", {}) if node.op == "TPUReplicateMetadata" else (node.op, node.attr)
                made.node_def.add(name=node.name, op=op, input=inputs, attr=attributes)

        results = [(nodes[op.name].input[0], op.outputs[0].dtype) for op in self.outputs]
        effects = [f"^{op.name}" for op in self._effects]
        for index, operand in enumerate(self.operands):
            if operand.is_written:
                dtype = variable_dtype(operand.sources[0])
                read = made.node_def.add(
                    name=f"final_{index}", op="ReadVariableOp", input=[f"operand_{index}", *effects]
                )
                read.attr["dtype"].type = dtype.as_datatype_enum
                results.append((f"{read.name}:value:0", dtype))
        for index, (name, dtype) in enumerate(results):
            # Without the barrier, XLA would leave out the results that are constants.
            barrier = made.node_def.add(name=f"barrier_{index}", op="XlaOptimizationBarrier", input=[name])
            barrier.attr["T"].list.type.append(dtype.as_datatype_enum)
            made.signature.output_arg.add(name=f"result_{index}", type=dtype.as_datatype_enum)
            made.ret[f"result_{index}"] = f"{barrier.name}:output:0"
        for op in self._effects:
            made.signature.control_output.append(op.name)
            made.control_ret[op.name] = op.name
        return made


def _failure(operand):
    source = operand.sources[0]
    if any(one.op.type not in ("Placeholder", "Const") for one in operand.sources):
        shapes = sorted({str(one.shape) for one in operand.sources})
        return f"An input has a dynamic shape, and is padded to {' or '.join(shapes)}."
    if source.dtype == tf.resource and variable_dtype(source) is None:
        return f"{source.consumers()[0].type} uses a resource that is not a variable."
    if source.dtype in (tf.string, tf.variant):
        return f"An input has the dtype {source.dtype.name}."
    return None
