"""Lowers a cluster to HLO with TensorFlow's own XLA kernels, and rejects what a TPU cannot compile."""

import json
import re

import tensorflow as tf
from jaxlib import xla_client
from tensorflow.python.eager import context

from tests.support.tpu_emulator import collectives
from tests.support.tpu_emulator.cluster import Cluster, variable_dtype

BRIDGE = "tf-replicated-clustering-bridge-v2"
HOST = "/job:localhost/replica:0/task:0"
DEVICE = f"{HOST}/device:CPU:0"
REJECTED = {
    # Constants that are only converted do not count, because XLA folds them.
    r"= (f64|c128)\[\S* (?!constant|broadcast|reshape)": "A TPU has no float64 or complex128",
    r"\[[\d,]*<=": "A value has a dynamic shape",
}


class CompilationError(ValueError):
    """Reaches the caller of a step as `tf.errors.InvalidArgumentError`."""

    def __init__(self, reason):
        super().__init__(f"Compilation failure: {reason}")


def lower(cluster: Cluster, shapes: tuple[tuple[int, ...], ...]) -> xla_client.XlaComputation:
    """Returns the program of one replica for operands of these shapes."""
    if cluster.failure:
        raise CompilationError(cluster.failure)
    values, variables = [], []
    with tf.init_scope(), tf.device(DEVICE):
        for operand, shape in zip(cluster.operands, shapes, strict=True):
            if operand.tensor.dtype == tf.resource:
                variables.append(_variable(shape, variable_dtype(operand.sources[0])))
            else:
                values.append(tf.TensorSpec(shape, operand.tensor.dtype))
        try:
            _check_with_bridge(cluster)
            name = collectives.register(cluster.function(), cluster.num_replicas)
            serialized = context.context().get_compiler_ir(
                DEVICE, None, name, values, variables, "hlo_serialized"
            )
        except (tf.errors.OpError, ValueError) as error:
            raise CompilationError(error) from None
    computation = xla_client.XlaComputation(serialized)
    hlo = computation.as_hlo_module().to_string()
    for pattern, reason in REJECTED.items():
        if lines := [line.strip() for line in hlo.splitlines() if re.search(pattern, line)]:
            raise CompilationError(f"{reason}: {next((one for one in lines if 'op_name' in one), lines[0])}")
    return computation


def _check_with_bridge(cluster):
    """Runs TensorFlow's TPU bridge for its errors. MLIR's public passes cannot lower all of its output."""
    names = ["CPU:0", "TPU_SYSTEM:0", *(f"TPU:{core}" for core in range(cluster.num_cores))]
    devices = json.dumps([f"{HOST}/device:{name}" for name in names])
    module = tf.mlir.experimental.convert_function(cluster.step, "", show_debug_info=True)
    module = module.replace("module attributes {", f"module attributes {{tf.devices = {devices}, ", 1)
    tf.mlir.experimental.run_pass_pipeline(module, BRIDGE)


def _variable(shape, dtype):
    """Returns the handle of a new variable. A `tf.Variable` would belong to the current strategy."""
    handle = tf.raw_ops.VarHandleOp(dtype=dtype, shape=shape, shared_name=context.anonymous_name())
    tf.raw_ops.AssignVariableOp(resource=handle, value=tf.zeros(shape, dtype))
    return handle
