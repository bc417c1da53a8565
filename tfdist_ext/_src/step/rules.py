"""The rules by which the parts of a batch combine into what one device would compute.

A part is a replica, a micro-batch or a push. Gradients are weighted by the part's share of the examples and summed.
A metric's result is not combined, but computed again from the combined variables. For the rest, the analysis of a
custom step decides; without one, the first row that fits does:

    a variable with aggregation="sum", such as a metric's total     SUM_OF_CHANGES
    a variable with aggregation="only_first_replica"                FIRST
    a floating-point variable or log                                MEAN
    an integer variable that a push computes from its batch         SUM_OF_CHANGES
    an integer log that may be computed from the batch              SUM
    anything else, such as the state of a seed generator            FIRST

Synchronous workers bring each value into a form that an all-reduce can add (`step/packing.py`).
Parameter servers hold all parts, which may be stale (`parameter_server/program/aggregation.py`).
"""

from __future__ import annotations

import enum

import keras
import tensorflow as tf

from tfdist_ext._src.step import reach
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict


class Rule(enum.Enum):
    """How the values of the parts combine. The values of the members are those of `Verdict.updates`."""

    SUM_OF_CHANGES = "sum"
    SUM = "add"
    MEAN = "mean"
    """Weighted by examples. For a variable it is computed in float64, so that equal values stay the same."""
    FIRST = "same"
    """The value of the first part that has examples."""

    # For metrics that take one scalar per batch from parts that do not know their share, as the pushes of a round.
    MEAN_OF_CHANGES = "mean of changes"
    CHANGE_PER_EXAMPLE = "change per example"
    """Each change is a loss times its examples. The losses combine like gradients, and are multiplied by the total."""


def rule_of_update(variable: keras.Variable, value: tf.Tensor, verdict: Verdict, is_push: bool) -> Rule:
    """Returns the rule for the values that the parts assign to a variable."""
    if id(variable) in verdict.updates:
        return Rule(verdict.updates[id(variable)])
    if variable.aggregation == "sum":
        return Rule.SUM_OF_CHANGES
    # The only `tf.Variable` that a step assigns through its capture is the state of a `tf.random.Generator`.
    if variable.aggregation == "only_first_replica" or (is_push and isinstance(variable, tf.Variable)):
        return Rule.FIRST
    if value.dtype.is_floating or value.dtype.is_complex:
        return Rule.MEAN
    # On a replica, the integer may come from a collective, and then be that of the global batch already.
    is_count = is_push and value.dtype.is_integer and reach.is_computed_from_the_batch(value)
    return Rule.SUM_OF_CHANGES if is_count else Rule.FIRST


def rule_of_log(index: int, value: tf.Tensor, verdict: Verdict) -> Rule:
    """Returns the rule for a logged tensor, given its position among those that are not a metric's result."""
    kind = verdict.kind_of_log(index)
    if kind is Kind.SUM:
        return Rule.SUM
    if value.dtype.is_floating:
        return Rule.MEAN
    if kind is not None or not value.dtype.is_integer:
        return Rule.FIRST
    # A static batch size is a constant in the graph, so only a declared step has its constants taken as such.
    is_constant = (
        verdict.is_analyzed and tf.is_symbolic_tensor(value) and not reach.is_computed_from_the_batch(value)
    )
    return Rule.FIRST if is_constant else Rule.SUM
