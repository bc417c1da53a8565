"""Replays the record of a `Scheduler` through a new ledger, which is the definition of the policy."""

from tfdist_ext._src.parameter_server.update_policies.ledger import Ledger
from tfdist_ext.update_policies import Batch, Leases


def replay(record, policy, num_workers, lengths, max_steps=None, **options):
    """Asserts that the ledger makes every recorded decision of one epoch, and returns the ledger."""
    ledger, ready, dropped = Ledger(policy, num_workers, **options), None, []
    for worker in range(num_workers):
        ledger.joined(worker)
    ledger.begin_epoch(Leases(num_workers, lengths), max_steps)
    for kind, *fields in record:
        if kind in ("joined", "lost", "hold_at"):
            getattr(ledger, kind)(*fields)
        elif kind == "dispatched":
            assert [dispatch.push_id for dispatch in ledger.dispatches()] == fields[0]
        elif kind == "ran_out":
            ledger.ran_out(fields[0], Batch(*fields[1:]))
        elif kind == "arrived":
            push_id, _, outcome, rows = fields[:4]
            assert ledger.arrived(push_id, rows).outcome == outcome
        elif kind == "admitted":
            ready = ledger.next_apply()
        elif kind == "applied":
            assert [ready.version, [_row(push) for push in ready.pushes]] == fields[:2]
            ledger.applied(ready)
        else:
            dropped.append(fields[0]["push_id"])
        ledger.check()
    assert [drop.push_id for drop in ledger.drops] == dropped[: ledger.num_drops]
    return ledger


def _row(push):
    fields = push.base_version, push.place, push.stream_index, push.staleness, push.rows
    return [push.push_id, push.worker, *push.batches[0], *fields]
