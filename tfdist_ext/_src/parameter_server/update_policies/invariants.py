"""What is true of the accounts after every change? Asserted by the tests."""

from __future__ import annotations

import collections

from tfdist_ext._src.parameter_server.update_policies.accounts import Accounts
from tfdist_ext._src.parameter_server.update_policies.state import State, Status

_UNAPPLIED = (Status.IN_FLIGHT, Status.HELD, Status.ADMITTED, Status.APPLYING)


def check(state: State, accounts: Accounts) -> None:
    """Asserts that every push and every batch is in exactly one place, and that the counts say so.

    Args:
        state: What the rules see.
        accounts: What counts it.

    Raises:
        AssertionError: If the accounts are wrong.
    """
    state.leases.check()
    _check_pushes(state, accounts)
    _check_batches(state)
    _check_workers(state, accounts)


def _check_pushes(state: State, accounts: Accounts) -> None:
    unapplied = collections.Counter(record.worker for record in state.unapplied.values())
    for index, statistics in accounts.statistics.workers.items():
        assert statistics.dispatched == statistics.settled + unapplied[index], f"worker {index}: {statistics}"
        assert sum(statistics.ages.values()) == statistics.applied, f"worker {index}: {statistics}"
    for push_id, record in state.unapplied.items():
        assert push_id == record.push_id and accounts.pushes[push_id] is record, (
            f"{record} is lost from the accounts"
        )
        assert record.status in _UNAPPLIED, f"{record} is not settled"
        assert record.base_version <= state.version, f"{record} comes from the future"
        computing = state.workers[record.worker].computing is record
        assert computing == (record.status is Status.IN_FLIGHT), f"{record}: is it being computed?"
    flying = [one for one in state.with_status(Status.IN_FLIGHT) if one.base_version == state.version]
    taken = {one.round_place for one in [*flying, *state.with_status(Status.ADMITTED)]}
    assert state.taken() == taken and state.num_taken() == len(taken), "two accounts of the places"
    applying = state.with_status(Status.APPLYING)
    assert sorted(map(id, applying)) == sorted(map(id, state.applying)), (
        "two accounts of what is being applied"
    )
    assert len(accounts.drops) == min(accounts.num_drops, accounts.drops.maxlen or 0), (
        "a drop was not written down"
    )


def _check_batches(state: State) -> None:
    used = [
        batch
        for record in state.unapplied.values()
        if record.leases is state.leases
        for batch in record.leased
    ]
    assert len(used) == len(set(used)), "two pushes have the same batch"
    assert state.leases.in_flight == set(used), "a batch is in flight in no push"


def _check_workers(state: State, accounts: Accounts) -> None:
    for index, worker in state.workers.items():
        computing = worker.computing
        assert worker.live or computing is None, f"worker {index} is dead and busy"
        if computing is not None:
            assert computing.worker == index and accounts.pushes[computing.push_id] is computing
    live = [index for index, worker in state.workers.items() if worker.live]
    assert state.live() == live, "two accounts of who is there"
    assert state.free() == [index for index in live if state.workers[index].computing is None]
    known = {record.push_id for record in state.unapplied.values()}
    known |= {worker.computing.push_id for worker in state.workers.values() if worker.computing is not None}
    assert set(accounts.pushes) == known, "a push is kept for nobody"
