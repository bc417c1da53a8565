"""Workers share the default name of an Optuna study, and no other UUID."""

import sys
import types
import uuid

import pytest

from tfdist_ext._src.tools.scripts.seeds import SharedRandomness

pytestmark = pytest.mark.quick


@pytest.fixture
def storage_of(monkeypatch):
    """Returns a stand-in for `InMemoryStorage` in a process with the given `SharedRandomness`."""
    storages, created = types.SimpleNamespace(), []
    monkeypatch.setitem(sys.modules, "optuna.storages", storages)

    def start(group=None, run=None):
        class InMemoryStorage:
            def create_new_study(self, directions, study_name=None):
                return study_name or f"no-name-{uuid.uuid4()}"

        storages.InMemoryStorage = InMemoryStorage
        created.append(SharedRandomness(group, 1, run))
        return InMemoryStorage()

    yield start
    for randomness in reversed(created):
        randomness.close()


def test_workers_share_the_leaders_names(storage_of):
    sent = []
    leader = types.SimpleNamespace(broadcast=lambda value, name: sent.append(value) or value)
    other = types.SimpleNamespace(broadcast=lambda value, name: sent[0])
    first, second = ([one.create_new_study([]) for _ in range(2)] for one in map(storage_of, (leader, other)))
    assert first == second and first[0] != first[1]


def test_only_a_resumed_run_repeats_a_name(storage_of):
    runs = [None, None, "1/run-a", "1/run-b", "1/run-a"]
    *different, resumed = [storage_of(run=run).create_new_study([]) for run in runs]
    assert len(set(different)) == 4 and resumed == different[2]


def test_given_names_and_other_uuids_are_unchanged(storage_of):
    found = set()
    for _ in range(2):
        assert storage_of(run="1/run").create_new_study([], study_name="mine") == "mine"
        found.add(uuid.uuid4())
    assert len(found) == 2
