"""How do the losses of pushes make that of all their rows? Each case by what one batch of all rows would give."""

import pytest
import tensorflow as tf

from tfdist_ext._src.step.analysis.verdict import Adjustment, Kind, Verdict
from tfdist_ext._src.step.keras.pushed_losses import way_to_merge
from tfdist_ext._src.step.replica_state import Recording, ReplicaState

pytestmark = pytest.mark.quick
MEAN, SUM = ("mean", None), ("sum", None)
OWN = ("own", 3.0)  # Divided by a mask or by weights.


@pytest.mark.parametrize(
    ("reductions", "adds", "verdict", "expected"),
    [
        ([MEAN], False, None, "mean"),
        ([MEAN, MEAN], True, None, "mean"),
        ([SUM, SUM], False, None, "sum"),
        # A penalty counts once a step, and would be added up with the losses.
        ([SUM], True, None, None),
        ([MEAN, SUM], False, None, None),
        ([OWN], False, None, "mean"),
        # Two denominators, and one weight for a push.
        ([OWN, OWN], False, None, None),
        ([("whole", "own loss")], False, None, None),
        ([], False, Verdict(applications=[Kind.SUM]), "sum"),
        ([], False, Verdict(applications=[Kind.MEAN, Kind.SUM]), None),
        ([], False, Verdict(coupling="in-batch negatives"), None),
        (
            [MEAN],
            False,
            Verdict(applications=[Kind.MEAN], adjustments={"sum": Adjustment(1, 0, False)}),
            None,
        ),
        ([OWN], False, Verdict(has_custom_terms=True), None),
        ([MEAN], False, Verdict(), "mean"),
        ([SUM], False, Verdict(is_custom_step=True), None),
    ],
)
def test_gradients_add_up_are_averaged_or_neither(reductions, adds, verdict, expected):
    with tf.Graph().as_default():
        replica = ReplicaState(
            None, 0, 1, recording=Recording(reductions=reductions, added=[tf.constant(1.0)] if adds else [])
        )
        assert way_to_merge(replica, verdict) == expected
