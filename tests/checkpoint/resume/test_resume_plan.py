"""The decisions of a resume, row by row as in docs/design/exact-resume.md."""

import pathlib
import subprocess
import sys

import pytest

from tfdist_ext import errors
from tfdist_ext._src.checkpoint.format.saved_settings import PLATFORM, SavedSettings
from tfdist_ext._src.checkpoint.format.saved_state import FinishedFit, SavedState
from tfdist_ext._src.checkpoint.resume import numbering, plan, stock_position
from tfdist_ext._src.checkpoint.resume.numbering import Numbering, Previous
from tfdist_ext._src.checkpoint.resume.plan import Action, Call, Process, Saved, Source, plan_resume
from tfdist_ext._src.checkpoint.resume.stock_position import Lengths

pytestmark = [pytest.mark.quick, pytest.mark.processes]


def finished(step=8, epochs=2, is_saved=True):
    return FinishedFit(
        step=step, epochs=epochs, is_saved=is_saved, is_stopped=False, history=([], {}), logs=None, passes=[]
    )


LOOP = SavedState(step=5)
WITHIN = SavedState(step=5, epoch=1, batch=1, fit=1)
END = SavedState(step=8, epoch=2, fit=1, finished_fits=[finished()], ends_fit=True)
AFTER = SavedState(step=8, epoch=2, fit=1, finished_fits=[finished()])
SECOND = SavedState(step=11, batch=3, fit=2, finished_fits=[finished()])
SECOND_END = SavedState(step=16, epoch=2, fit=2, finished_fits=[finished(), finished(16)], ends_fit=True)
UNRECORDED = SavedState(step=11, batch=3, fit=2, finished_fits=[None])
STOP = {"batch": 2, "metrics": [], "log_files": None}
STOPPED = SavedState(step=2, epoch=1, fit=1, ends_fit=True, stopped=True, stopped_within=STOP)
FIRST, NEXT, TRAINED = Call(1, 2), Call(2, 2), Process(may_resume=False)


@pytest.mark.parametrize(
    ("saved", "call", "process", "source", "action", "text"),
    [
        (Saved(None), FIRST, Process(), Source.STOCK, Action.START, "starts from no checkpoint"),
        (Saved(None), NEXT, TRAINED, Source.MEMORY, Action.BEGIN_PHASE, "Call 2"),
        (Saved(END), NEXT, Process(), Source.MEMORY, Action.BEGIN_PHASE, "Call 2"),
        (Saved(LOOP), FIRST, Process(), Source.LOOP, Action.START, "custom loop"),
        (Saved(WITHIN, WITHIN), FIRST, Process(), Source.OWN, Action.CONTINUE, "step 5, in epoch 2 of 2"),
        (Saved(END, END), FIRST, Process(), Source.OWN, Action.RETURN_FINISHED, "nothing is left"),
        (Saved(END, END), Call(1, 3), Process(), Source.OWN, Action.CONTINUE, "step 8, in epoch 3 of 3"),
        (Saved(AFTER, END), FIRST, Process(), Source.END, Action.RETURN_FINISHED, "saved after call 1"),
        (Saved(AFTER, AFTER), Call(1, 3), Process(), Source.OWN, Action.CONTINUE, "step 8"),
        (Saved(SECOND, END), FIRST, Process(), Source.END, Action.RETURN_FINISHED, "belongs to call 2"),
        (Saved(SECOND_END, END), FIRST, Process(), Source.END, Action.RETURN_FINISHED, "belongs to call 2"),
        (Saved(STOPPED, STOPPED), FIRST, Process(), Source.OWN, Action.RETURN_FINISHED, "continue_stopped"),
        (Saved(STOPPED, STOPPED), Call(1, 2, 0, True), Process(), Source.OWN, Action.CONTINUE, "epoch 1 of"),
        (Saved(END, WITHIN), FIRST, Process(), Source.OWN, Action.CONTINUE, "step 5"),
        (Saved(WITHIN, None, "torn"), FIRST, Process(), Source.OWN, Action.REFUSE, "torn"),
        (Saved(SECOND, None, "torn"), NEXT, Process(), Source.OWN, Action.BEGIN_PHASE, "from no checkpoint"),
        (Saved(SECOND, None, "torn", True), NEXT, Process(), Source.OWN, Action.REFUSE, "has overwritten"),
        (Saved(SECOND, None, "torn"), FIRST, Process(), Source.END, Action.REFUSE, "Put it back"),
        (Saved(None, LOOP), Call(1, 2, 1), Process(), Source.STOCK, Action.TAKE_OVER, "after 1 epochs"),
        (Saved(None, LOOP), FIRST, Process(), Source.STOCK, Action.REFUSE, "has no epoch"),
    ],
)
def test_decisions(saved, call, process, source, action, text):
    found = plan_resume(saved, call, process)
    assert (plan.select(saved.newest, call, process), found.action) == (source, action)
    assert text in found.reason and "\n" not in found.reason
    assert found.is_routine == (action in (Action.START, Action.BEGIN_PHASE))


def test_a_skipped_call_names_what_it_cannot_return():
    lost = plan_resume(Saved(UNRECORDED), FIRST, Process())
    assert lost.is_stale and lost.reads_ahead and "state and History were not saved" in lost.warnings[0]
    expired = plan_resume(Saved(SECOND, None, "deleted"), Call(1, 2, needs_final_states=False), Process())
    assert expired.is_stale and not expired.warnings
    raised = plan_resume(Saved(SECOND, END), Call(1, 3), Process())
    assert not raised.is_stale and "epochs=3 has no effect" in raised.warnings[0]


def test_a_later_call_of_a_script_is_refused_only_if_its_settings_are_comparable():
    def planned(rate, platform):
        own = SavedState(step=11, fit=2, settings=SavedSettings({"rate": "0.1"}, {PLATFORM: "one device"}))
        required = SavedSettings({"rate": rate}, {PLATFORM: platform})
        return plan_resume(Saved(own, own), Call(2, 2, required=required), Process())

    refused = planned("0.2", "one device")
    assert refused.action is Action.REFUSE and issubclass(refused.error, errors.CheckpointMismatchError)
    assert "call 2 of `fit`: rate (from 0.1 to 0.2)" in refused.reason
    assert planned("0.1", "one device").action is planned("0.2", "two workers").action is Action.CONTINUE


@pytest.mark.parametrize(
    ("facts", "epochs", "expected"),
    [
        ({}, (0, 2), Numbering(2)),
        ({"is_state_new": True}, (0, 2), None),
        ({"is_state_new": True, "is_model_changed": True}, (0, 2), Numbering(2)),
        ({"is_state_new": True, "data_differs": True}, (0, 2), Numbering(2)),
        ({"is_state_new": True, "data_differs": None}, (0, 2), Numbering(2)),
        ({"is_state_new": True, "data_differs": None}, (0, 4), None),
        ({"has_raised": True}, (0, 2), Numbering(1, is_retry=True)),
        ({"has_raised": True}, (0, 5), Numbering(1, is_retry=True)),
        ({"has_raised": True, "has_same_contents": False}, (0, 2), Numbering(1)),
        ({"has_raised": True, "is_recompiled": True}, (0, 2), Numbering(2)),
        ({"has_raised": True, "is_state_new": True}, (0, 2), None),
    ],
)
def test_the_number_of_a_second_call(facts, epochs, expected):
    previous = Previous(1, 0 if facts.get("has_raised") else 1, (0, 2), (0, 2), **facts)
    assert numbering.number_call(previous, epochs, resumes=True) == expected


def test_a_new_state_retries_a_later_phase_unless_it_looks_like_the_first():
    previous = Previous(2, 1, (2, 4), (0, 2), has_raised=True, is_state_new=True)
    assert numbering.number_call(previous, (2, 4), resumes=True) == Numbering(2, is_retry=True)
    assert numbering.number_call(previous, (0, 2), resumes=True) is None


@pytest.mark.parametrize(
    ("lengths", "expected"),
    [
        (Lengths(4, 4), (2, 3, [4, 0, 4, 0], 3)),
        (Lengths(4, 4, steps_per_execution=2), (2, 2, [4, 0, 4, 0], 2)),
        (Lengths(None, 5, 5), (2, 1, [], 11)),
        (Lengths(6, 4, 4), (3, 1, [6], 5)),  # Epochs of 4, 2 and 4 steps.
        (Lengths(4, 4, is_python=True), (2, 0, None, 0)),
    ],
)
def test_the_position_after_eleven_steps(lengths, expected):
    assert stock_position.derive(11, 0, 9, lengths, {})[:4] == expected


def take_over(step, counters, initial_epoch=0, length=4, may_skip_steps=False):
    call = Call(1, 9, initial_epoch, lengths=Lengths(length, length, may_skip_steps=may_skip_steps))
    return plan_resume(Saved(None, SavedState(step=step), counters=counters), call, Process())


@pytest.mark.parametrize(
    ("arguments", "expected", "text"),
    [
        ((12, {"epoch": 3}), (3, 0), "agree"),
        ((12, {"epoch": 2}), (3, 0), "agree"),  # The index of the last epoch.
        ((14, {"epoch": 3}), (3, 2), "agree"),
        ((12, {"epoch": 3, "step": 96}), (3, 0), "agree"),  # It counts examples.
        ((12, {"epoch": 3, "epochs": 9}), (3, 0), "agree"),
        ((36, {"epochs": 9}), (9, 0), "nothing is left"),
        (
            (4, {"epoch": 3}),
            (3, 0),
            "if it is an index, pass `initial_epoch=4`",
        ),  # Compiled after two epochs.
        ((4, {"epochs": 3}), (3, 0), "`epochs`=3 counts the finished"),
        ((4, {"epoch": 2, "global_step": 12}), (3, 0), "agree"),
        ((6, {"epoch": 3, "global_step": 14}), (3, 2), "agree"),
        ((6, {"global_step": 14}), (3, 2), "`global_step`=14 counts steps"),
        ((0, {"epoch": 3}), (3, 0), "`initial_epoch=4`"),  # No optimizer.
        ((0, {"epoch": 0}), (0, 0), "`initial_epoch=1`"),
        ((0, {"step": 1}, 0, None), (0, 0), "records no steps"),
        ((12, {"step": 12}), (3, 0), "`step`=12 counts steps"),
        ((12, {"step": 13}), (3, 0), "had 4 steps too"),  # From 1, as in TensorFlow's guide.
        ((12, {"step": 4}), (3, 0), "had 4 steps too"),  # It counts epochs from 1.
        ((12, {"epoch": 3}, 0, None), (3, 0), "`initial_epoch=4`"),
        ((11, {"epoch": 3}, 0, 4, True), (3, 0), "`initial_epoch=4`"),  # Loss scaling has skipped a step.
        ((11, {"step": 12}, 0, 4, True), (3, 0), "`step`=12 counts steps"),
        ((8, {"epoch": 3}, 2), (2, 0), "the checkpoint has `epoch`=3"),
    ],
)
def test_the_counters_of_a_stock_checkpoint_give_the_epoch(arguments, expected, text):
    found = take_over(*arguments)
    assert (found.action, found.position[:2], found.is_routine) == (Action.TAKE_OVER, expected, False)
    assert text in found.reason


@pytest.mark.parametrize(
    ("step", "counters", "text"),
    [
        (8, {"epoch": 3}, "2 epochs of 4 steps and 0 more"),  # From 1, or compiled after one epoch.
        (11, {"epoch": 3}, "2 epochs of 4 steps and 3 more"),  # From 1, or the data has grown.
        (6, {"epoch": 3}, "1 epochs of 4 steps and 2 more"),
        (24, {"epoch": 3}, "6 epochs of 4 steps"),  # The batches were half as large.
        (4, {"epoch": 3, "step": 24}, "6 epochs of 4 steps"),
        (4, {"epochs": 9}, "may be the total"),
        (10, {"global_step": 12}, "`global_step`=12, which fits neither"),
        (8, {"step": 5}, "`step`=5, which fits neither"),
    ],
)
def test_counters_that_contradict_the_steps_need_an_initial_epoch(step, counters, text):
    found = take_over(step, counters)
    assert (found.action, found.error) == (Action.REFUSE, errors.CheckpointError)
    assert text in found.reason and "as `initial_epoch`" in found.reason
    assert take_over(step, counters, 3).position[:2] == (3, 0)


def test_planning_needs_no_tensorflow():
    modules = ", ".join(module.__name__ for module in (plan, numbering))
    code = f"import sys, {modules}, tfdist_ext._src.tools.scripts.model_choice; print('tensorflow' in sys.modules)"
    root = pathlib.Path(plan.__file__).parents[3]
    assert (
        subprocess.check_output([sys.executable, "-c", code], cwd=root, text=True, timeout=120) == "False\n"
    )
