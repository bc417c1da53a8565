"""How do the losses of the pushes of a round make that of the whole batch?"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.step import reach
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.replica_state import ReplicaState


def are_all_sums(replica) -> bool:
    """Returns True where every loss of a push is a sum over its rows."""
    return {kind for kind, _ in replica.recording.reductions} == {"sum"}


def has_own_weight(replica) -> bool:
    """Returns True where the one loss of a push has a denominator of its own, by which the push counts in its round."""
    return [kind for kind, _ in replica.recording.reductions] == ["own"]


def that_need_other_pushes(replica) -> str | None:
    """Names the losses that no weight of the pushes of a round makes those of the whole batch, or None."""
    kinds = [kind for kind, _ in replica.recording.reductions]
    names = [f"`{of}`" for kind, of in replica.recording.reductions if kind == "whole"]
    if not names and len(set(kinds)) == 1 and kinds.count("own") <= 1 or not kinds:
        return None
    return ", ".join(names) or "of the model"


def added_needs_other_pushes(replica) -> bool:
    """Returns True where what a model adds to its losses counts otherwise than they do in a round.

    It is there once a step, however many pushes the step has, and a mean over rows where it depends on them: sums add
    up, and a loss with a denominator of its own weighs pushes by that.
    """
    from_rows = any(reach.is_computed_from_the_batch(value) for value in replica.recording.added)
    return bool(replica.recording.added) and are_all_sums(replica) or has_own_weight(replica) and from_rows


def mixes_reductions(replica: ReplicaState, verdict: Verdict) -> bool:
    """Returns whether custom terms would be weighted like Keras losses that are not plain means."""
    kinds = {kind for kind, _ in replica.recording.reductions}
    if "sum" in kinds and verdict.is_custom_step:
        return True
    return bool(kinds - {"mean"}) and bool(
        verdict.has_custom_terms or verdict.is_all_sums or verdict.declared
    )


def way_to_merge(replica, verdict) -> str | None:
    """Returns how gradients of pushes make that of all their rows: "mean", "sum", or None where neither does.

    Args:
        replica: ReplicaState in which the losses of one push were reduced.
        verdict: `verdict.Verdict` on a step of the user's own, or None. It takes sums of Keras for means.
    """
    if replica.recording.calls_collectives:
        return None
    if verdict is not None:
        if verdict.needs_others or mixes_reductions(replica, verdict):
            return None
        if verdict.is_all_sums:
            return "sum"
    if that_need_other_pushes(replica) is not None or added_needs_other_pushes(replica):
        return None
    return "sum" if are_all_sums(replica) else "mean"


def weight_of_push(replica, num_rows):
    """Returns how much a push counts beside the others of its round, as a scalar float64 tensor.

    Args:
        replica: ReplicaState in which its losses were reduced.
        num_rows: Scalar, rows of its batch.
    """
    if has_own_weight(replica):
        return tf.cast(tf.stop_gradient(replica.recording.reductions[0][1]), tf.float64)
    return tf.cast(num_rows, tf.float64)
