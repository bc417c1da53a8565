"""A plan follows its verdict, and each signal of a trace leads to the plan that satisfies it."""

import pytest

from tfdist_ext._src.step import plan as plans
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.plan import StepPlan, settle

pytestmark = pytest.mark.quick


def settled(*signals, plan=None):
    pending = list(signals)

    def trace(plan):
        if pending:
            raise pending.pop(0)
        return plan

    plan, traced_with = settle(plan or StepPlan("The step"), trace)
    assert plan is traced_with
    return plan


@pytest.mark.parametrize(
    ("signals", "communicates", "in_place", "coupling"),
    [
        ([], False, False, None),
        ([plans.Replan()], False, False, None),
        ([plans.Communicates()], True, False, None),
        ([plans.NeedsInPlace("a reason")], True, True, None),
        ([plans.Communicates(), plans.DiffersFromAnalysis()], True, False, plans.MISMATCH),
        ([plans.NeedsSeveralExchanges()], False, False, plans.SEVERAL_EXCHANGES),
    ],
)
def test_signals(signals, communicates, in_place, coupling):
    plan = settled(*signals)
    assert (plan.communicates, plan.applies_in_place, plan.verdict.coupling) == (
        communicates,
        in_place,
        coupling,
    )


def test_another_batch_shape_keeps_what_was_needed():
    plan = StepPlan("The step").following(Verdict(applies_in_place=True)).following(Verdict())
    assert plan.communicates and plan.applies_in_place


def test_a_trace_that_has_applied_gradients_cannot_be_abandoned():
    with pytest.raises(NotImplementedError, match=r'The step cannot be distributed.*reduction\("global"\)'):
        settled(plans.NeedsInPlace("a reason"), plans.DiffersFromAnalysis())


def test_a_step_that_never_settles_is_an_error():
    with pytest.raises(NotImplementedError, match="changes the model each time it is traced"):
        settled(*[plans.Replan()] * 100)
