"""Which steps cannot be computed in one place and applied in another?"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import keras

from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.keras import known_code
from tfdist_ext._src.step.rules import Rule


class CannotDivide(ValueError):
    """A step does what a push cannot: the text says what, and how to do without."""


class CannotDivideInnerGraph(CannotDivide, NotImplementedError):
    """It does so inside a loop, a branch or a function of its own."""


class NeedsWholeBatch(Exception):  # noqa: N818 - a signal between two traces, not an error
    """A step cannot run on parts of a batch. The argument is its verdict."""


def check_runs_on_parts(verdict: Verdict, variables: Iterable[keras.Variable]) -> None:
    """Raises `NeedsWholeBatch` unless a step is exact on parts of a batch, whose sizes are known only at run time."""
    if verdict.needs_whole_batch:
        raise NeedsWholeBatch(verdict)
    if verdict.needs_static_shapes or verdict.distorts_by_static_size:
        raise NeedsWholeBatch(
            verdict.on_whole_batch("it needs a static batch size", remedy="For speed, use `tf.shape(x)[0]`.")
        )
    if any(variable.name == STATE_OF_ROWS for variable in variables):
        raise NeedsWholeBatch(
            verdict.on_whole_batch(
                "a recurrent layer keeps a state for each example",
                remedy="For speed, remove `stateful=True`.",
            )
        )


# Keras' name for the state of a recurrent layer.
STATE_OF_ROWS = "rnn_state"
DRAWS_IN_ORDER = "It draws random numbers, so its batches are computed in order."
_WRITES = (
    "AssignVariableOp", "AssignAddVariableOp", "AssignSubVariableOp",
    "ResourceScatter", "ResourceStridedSliceAssign", "ResourceApply", "ResourceSparseApply",
)  # fmt: skip


def assigns(function: Any) -> bool:
    """Returns whether a traced function writes to a variable."""
    definition = function.graph.as_graph_def()
    nodes = [*definition.node, *(node for one in definition.library.function for node in one.node_def)]
    return any(node.op.startswith(_WRITES) for node in nodes)


def check_assigns_nothing(function) -> None:
    """Refuses a traced step that assigns variables while it computes.

    Workers compute pushes that are dropped, or computed again by others, and try batches behind the end of the data.

    Raises:
        CannotDivide: It does.
    """
    if assigns(function):
        raise CannotDivide(
            "`train_step` assigns a `tf.Variable` that is not a Keras variable. Create it with "
            "`add_weight(trainable=False)` so that workers can compute steps in parallel."
        )


def check_accumulates(contribution: Contribution) -> None:
    """Refuses an evaluation step with a metric that is not a sum, such as a maximum: workers compute ahead.

    Raises:
        CannotDivide: It has one.
    """
    for (variable, rule), value in zip(contribution.updates, contribution.new_values, strict=True):
        while value.op.type in ("Cast", "EnsureShape", "Identity", "StopGradient"):
            value = value.op.inputs[0]
        if rule is Rule.SUM_OF_CHANGES and not value.op.type.endswith(("Add", "AddV2", "AddN", "Sub")):
            raise CannotDivide(
                f"`{variable.path}` is not a sum over batches, so these are evaluated in order."
            )


def check_keeps_seeds(assigned: Iterable[keras.Variable]) -> None:
    """Rejects an evaluation or a prediction that advances a seed, because concurrent batches would get the same noise.

    Raises:
        CannotDivide: It does.
    """
    if any(map(known_code.is_seed, assigned)):
        raise CannotDivide(DRAWS_IN_ORDER)


def why_whole(error: BaseException | None) -> CannotDivide | None:
    """Returns the first `CannotDivide` behind an error; Keras and TensorFlow wrap what stops a trace."""
    found = None
    while error is not None:
        found = error if isinstance(error, CannotDivide) else found
        error = error.__context__
    return found
