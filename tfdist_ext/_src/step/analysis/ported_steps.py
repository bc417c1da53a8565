"""Rejects a Keras step that scales by the number of replicas, as one that was written for `tf.distribute` does."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.step.analysis import replica_counts, source_lines, values
from tfdist_ext._src.step.analysis.trace import Trace
from tfdist_ext._src.step.analysis.values import Shared, Total


def reject_division(traces: Sequence[Trace], num_replicas: int, name: str) -> None:
    """Checks the traces of a step. One with collectives of its own may need that number.

    Raises:
        ValueError: The step divides a mean by the number of replicas, or multiplies its batch size by it.
    """
    if num_replicas == 1 or not traces or any(trace.collectives - {"moments"} for trace in traces):
        return
    trace = traces[-1] if traces[0].batch_size is not None else traces[0]
    products = (op for op in trace.graph.get_operations() if op.type in ("Mul", "RealDiv", "DivNoNan"))
    exponents = {op: exponent for op in products if (exponent := _exponent(op, num_replicas))}
    if exponents:
        trace.chosen = {}
        trace.interpret(())
    for op, exponent in exponents.items():
        operand = next((one for one in op.inputs if _constant(one) is None), op.inputs[0])
        value, divides = trace.value(operand), exponent < 0
        is_mean = isinstance(value, (Shared, Total)) and values.degrees_of(value) == {0}
        is_size = isinstance(value, Shared) and value.degree == 1
        if is_mean if divides else is_size:
            raise ValueError(
                f"{name} scales by the number of replicas at {source_lines.line_of(op)}, so its gradients or logs "
                f"would be wrong by a factor of {num_replicas}. Remove that factor, and write the step as for one "
                "device."
            )


def _exponent(op: tf.Operation, number: int) -> int:
    """Returns 1 if an operation multiplies by the number of replicas, -1 if it divides by it, and else 0."""
    sign, factors = (1, op.inputs) if op.type == "Mul" else (-1, op.inputs[1:])
    constants = list(filter(None, map(_constant, factors)))
    if not constants or (line := source_lines.line_of(op)) is None:
        return 0
    exponents = replica_counts.exponents_at(line)
    if any(exponents) or replica_counts.NAMES_REPLICAS.search(line.text):
        for constant, exponent in itertools.product(constants, (1, -1)):
            if math.isclose(constant, number**exponent, rel_tol=1e-3):
                return sign * exponent
    # Python has combined it with another factor.
    return -1 if min(exponents, default=0) < 0 else 0


def _constant(tensor: tf.Tensor) -> float | None:
    is_number = tensor.shape.rank == 0 and (tensor.dtype.is_floating or tensor.dtype.is_integer)
    value = tf.get_static_value(tensor) if is_number else None
    return None if value is None else float(value)
