"""Deprecated names behave like their replacements and warn at the caller."""

import contextlib
import dataclasses
import importlib
import json
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

import tfdist_ext
from tfdist_ext import deprecated, events, transport, update_policies
from tfdist_ext.run_records.recording.listener import Listener
from tfdist_ext.testing import LedgerChaos
from tfdist_ext.update_policies import (
    Asynchronous,
    Batch,
    BoundedStaleness,
    Choice,
    Leases,
    Ledger,
    Policy,
    Synchronous,
)

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("error:tfdist_ext:DeprecationWarning")]


@contextlib.contextmanager
def warns_here(match: str = "deprecated") -> Iterator[None]:
    with pytest.warns(DeprecationWarning) as caught:
        yield
    ours = [warning for warning in caught if str(warning.message).startswith("tfdist_ext")]
    assert any(match in str(warning.message) for warning in ours)
    assert {warning.filename for warning in ours} == {__file__}


def open_ledger(policy: Policy) -> Ledger:
    ledger = Ledger(policy, 2, clock=lambda: 0.0)
    ledger.joined(0)
    ledger.joined(1)
    ledger.begin_epoch(Leases(2, [4, 4]))
    return ledger


def test_old_modules_export_the_current_objects() -> None:
    for old, new in deprecated.MODULES.items():
        current = importlib.import_module(f"tfdist_ext.{new}")
        sys.modules.pop(f"tfdist_ext.{old}", None)
        with warns_here(new):
            module = importlib.import_module(f"tfdist_ext.{old}")
        shared = set(module.__all__) - set(deprecated.NAMES)
        assert shared and all(getattr(module, name) is getattr(current, name) for name in shared)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("tfdist_ext.ps.unknown")


def test_old_names_resolve_in_every_module_that_exported_them() -> None:
    for name, (_, modules) in deprecated.NAMES.items():
        for module in modules:
            with warns_here(name):
                assert callable(getattr(importlib.import_module(f"tfdist_ext.{module}"), name))
    with warns_here("num_slots"):
        assert tfdist_ext.data.rows_per_slot(5, num_slots=4) == [2, 1, 1, 1]


def test_a_script_sees_the_warning_and_does_not_import_tensorflow() -> None:
    script = "import sys, tfdist_ext\ntfdist_ext.ps.ledger.Ledger\nassert 'tensorflow' not in sys.modules"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=120, check=True
    )
    assert "<string>:2: DeprecationWarning: tfdist_ext: `tfdist_ext.ps` is deprecated" in done.stderr


def test_records_accept_old_field_names() -> None:
    with warns_here():
        choice = Choice(0, Batch(0, 0), slot=2, draw=3)
        assert choice == Choice(0, Batch(0, 0), place=2, stream_index=3)
        assert (choice.slot, choice.draw) == (2, 3)
        assert dataclasses.replace(choice, slot=5).place == 5
    with pytest.raises(dataclasses.FrozenInstanceError):
        choice.slot = 1


def test_records_accept_the_positional_order_of_both_releases() -> None:
    fields = (7, 0, 1, (), 0, 1, 2, 3, 0.0, Leases(1), update_policies.Status.HELD, 0, 8)
    new = update_policies.PushRecord(*fields, "late")
    with warns_here():
        old = tfdist_ext.ps.SetRecord(*fields, 0.5, "late")
        assert (old.push_id, old.weight, old.reason) == (7, 0.5, "late")
        assert (new.set_id, new.weight, new.reason) == (7, 8.0, "late")
        assert isinstance(new, tfdist_ext.ps.SetRecord)
        new.round_slot = 9
        admitted = tfdist_ext.ps.AdmittedSet(7, 0, (), 0, 1, 2, 0, 8, 4.0, 0.25)
        assert (admitted.weight, admitted.share, new.round_place) == (4.0, 0.25, 9)


def test_ledger_accepts_old_keywords_and_weights() -> None:
    ledger = open_ledger(Synchronous())
    first, second = ledger.dispatches()
    with pytest.raises(TypeError, match="both `push_id` and its deprecated alias"):
        ledger.arrived(set_id=0, push_id=0, rows=1)
    with warns_here():
        ledger.arrived(first.set_id, 8, 6.0)
        ledger.arrived(set_id=second.set_id, rows=2)
        step = ledger.next_apply()
        assert [(push.weight, push.share) for push in step.sets] == [(6.0, 0.75), (2.0, 0.25)]
        with pytest.raises(ValueError, match="being applied"):
            ledger.lost_set(first.set_id)
        ledger.apply_failed(step, lost_set_ids=[first.set_id])
    assert ledger.statistics.total().lost == 1


def test_a_worker_with_a_lost_push_gets_no_work_until_the_push_arrives() -> None:
    ledger = open_ledger(Asynchronous())
    ledger.dispatches()
    with warns_here():
        assert (ledger.overdue(1.0, 2.0), ledger.overdue(2.0, 2.0)) == ([], [0, 1])
        ledger.lost_set(0)
        assert ledger.overdue(2.0, 2.0) == [1]
        assert ledger._state.active() == [1] and not ledger._state.is_active(0)
    assert ledger.dispatches() == []
    assert ledger.arrived(0, 8).outcome == "dropped"
    assert [push.worker for push in ledger.dispatches()] == [0]
    ledger.check()


@pytest.mark.parametrize(
    "policy",
    [Asynchronous(), Synchronous(), Synchronous(1), BoundedStaleness(2), BoundedStaleness(1, clock="worker")],
    ids=repr,
)
def test_random_timeouts_through_an_overridden_hook_lose_no_batch(policy: Policy) -> None:
    class OldChaos(LedgerChaos):
        def time_out(self, set_id: int) -> None:
            super().time_out(set_id)

    with warns_here("time_out"):
        for seed in range(20):
            chaos = OldChaos(policy, 3, [5, 4, 3], seed)
            chaos.run_epoch(num_random=100)
            chaos.check_every_batch_once()
            chaos.check_counts()


def test_a_handler_may_define_farewell() -> None:
    class Derived(transport.Handler):
        def farewell(self) -> dict[str, Any]:
            return {"inherited": super().farewell()}

    class Structural:
        def farewell(self) -> dict[str, Any]:
            return {"step": 3}

    with warns_here("Derived.farewell"):
        assert deprecated.last_words_of(Derived())() == {"inherited": None}
    with warns_here("Structural.farewell"):
        assert deprecated.last_words_of(Structural())() == {"step": 3}


def test_old_event_fields_warn_only_on_lookup_and_are_not_recorded() -> None:
    seen, recorder = [], Listener()
    listener = events.subscribe(lambda name, fields: seen.append(fields))
    try:
        events.emit("checkpoint_passed_over", path="a", reason="corrupt", problem="corrupt")
    finally:
        events.unsubscribe(listener)
    (fields,) = seen
    assert dict(fields) == json.loads(json.dumps(fields))
    with warns_here("problem"):
        assert fields["problem"] == fields.get("problem") == "corrupt"
    recorder("checkpoint_passed_over", fields)
    recorder("set_dropped", {"set_id": 0})
    assert [set(record) for record in recorder.so_far()] == [{"kind", "at", "by", "path", "reason"}]


def test_a_history_split_between_old_and_new_keys_is_joined_once() -> None:
    history = {
        "staleness_p50": [0, 0],
        "applied_sets": [8],
        "applied_pushes": [16],
        "lost_sets": [0],
        "lost_pushes": [0],
    }
    for _ in range(2):
        deprecated.complete_history(history)
        assert history["applied_sets"] == history["applied_pushes"] == [8, 16]
        assert history["lost_sets"] == history["lost_pushes"] == [0, 0]
