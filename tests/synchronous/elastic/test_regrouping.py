"""Workers that are killed, stopped, restarted or late leave the result of one device."""

import random
import signal
import time

import pytest

from tests.support.tiers import short
from tests.synchronous.elastic.workers import Workers, assert_close

pytestmark = pytest.mark.processes
STANDARD = {"program": "standard", "epochs": 10}
STEPS = 10 * 11


def assert_each_example_once(result):
    assert set(result["history"]["fewest"]) == set(result["history"]["most"]) == {1.0}


@pytest.mark.parametrize("epochs", short([4], [4, 10]))
def test_the_chief_is_killed_and_joins_again(tmp_path, reference, epochs):
    job = {**STANDARD, "epochs": epochs}
    faults = {"worker:0 step 16": "SIGKILL"}
    with Workers(tmp_path, 3, **job, elastic={"min_workers": 2}, faults=faults) as workers:
        workers.close_gate(30).start()
        assert workers.wait(0) == -signal.SIGKILL
        workers.until_members(1, 2)
        workers.start(0).until_members(0, 1, 2)
        results = workers.results(0, 1, 2)
    for result in results:
        assert_close(result, reference(**job))
        assert_each_example_once(result)
    changes = [
        (note["lost"], note["joined"], note["leader"]) for note in workers.notes("membership_changed", 2)
    ]
    assert changes == [([], [], "worker:0"), (["worker:0"], [], "worker:1"), ([], ["worker:0"], "worker:1")]
    assert workers.notes("membership_changed", 2)[1]["step"] == 16
    assert [note["step"] for note in workers.notes("step", 2)] == list(range(1, epochs * 11 + 1))
    assert workers.saved_steps()[-1] == epochs * 11
    assert "worker:0 left. Training continues on 2 of the workers" in workers.output(1)
    assert "Traceback" not in workers.output(1) + workers.output(2)


@pytest.mark.full
def test_shares_follow_the_speed_of_the_present_workers(tmp_path, reference):
    uneven = {
        "strategy": {"shares": "auto"},
        "slowdowns": [1, 1, 4],
        "faults": {"worker:1 step 16": "SIGKILL"},
    }
    with Workers(tmp_path, 3, **STANDARD, elastic={"min_workers": 2}, **uneven) as workers:
        workers.close_gate(30).start()
        assert workers.wait(1) == -signal.SIGKILL
        workers.until_members(0, 2)
        workers.start(1).until_members(0, 1, 2)
        results = workers.results(0, 1, 2)
    for result in results:
        assert_close(result, reference(**STANDARD))
        assert_each_example_once(result)
    changes = [note["examples"] for note in workers.notes("shares_changed", 0)]
    assert changes == [[5, 4, 1], [8, 0, 2], [5, 4, 1]]


@pytest.mark.full
def test_a_spare_replaces_a_worker_and_an_unused_one_exits(tmp_path, reference):
    elastic = {"min_workers": 2, "max_workers": 2}
    with Workers(tmp_path, 4, **STANDARD, elastic=elastic, faults={"worker:1 epoch 2": "SIGKILL"}) as workers:
        (result,) = workers.start().results(0)
        first, *_, last = workers.notes("membership_changed", 0)
        # The spare that has caught up first is preferred.
        used, unused = (2, 3) if "worker:2" in last["members"] else (3, 2)
        assert workers.results(used) == [result]
        assert workers.wait(unused) == 0, workers.output(unused)
    assert_close(result, reference(**STANDARD))
    assert (first["members"], first["spares"]) == (["worker:0", "worker:1"], ["worker:2", "worker:3"])
    assert last["members"] == ["worker:0", f"worker:{used}"]
    assert not workers.notes("step", unused) and not workers.notes("result", unused)


@pytest.mark.full
def test_too_few_workers_exit_with_a_named_error_and_the_job_resumes(tmp_path, reference):
    settings = {**STANDARD, "elastic": {"min_workers": 2, "timeout_seconds": 3}}
    with Workers(tmp_path, 2, **settings, faults={"worker:1 step 17": "SIGKILL"}) as workers:
        assert workers.start().wait(0) == 84
        (error,) = workers.notes("error", 0)
        assert error["type"] == "WorkersLostError"
        assert "fewer than min_workers=2" in error["message"] and workers.addresses[1] in error["message"]
        assert workers.saved_steps()[-1] == 14
        for result in workers.start().results(0, 1):
            assert_close(result, reference(**STANDARD))


@pytest.mark.full
def test_too_few_workers_wait_for_one_to_return(tmp_path, reference):
    faults = {"worker:0 evaluation 3": "SIGKILL"}
    with Workers(tmp_path, 2, **STANDARD, elastic={"min_workers": 2}, faults=faults) as workers:
        assert workers.start().wait(0) == -signal.SIGKILL
        for result in workers.start(0).results(0, 1):
            assert_close(result, reference(**STANDARD))
    assert [note["step"] for note in workers.notes("step", 1)] == list(range(1, STEPS + 1))


@pytest.mark.full
@pytest.mark.parametrize(
    "moment", ["step 11", "evaluation 4", "epoch 1", "epoch 9", "prediction 5", "prediction 10"]
)
def test_the_leader_is_killed_between_training_steps(tmp_path, reference, moment):
    faults = {f"worker:0 {moment}": "SIGKILL"}
    with Workers(tmp_path, 3, **STANDARD, elastic={"min_workers": 2}, faults=faults) as workers:
        for result in workers.start().results(1, 2):
            assert_close(result, reference(**STANDARD))
        assert workers.wait(0) == -signal.SIGKILL
    assert workers.saved_steps()[-1] == STEPS


@pytest.mark.full
@pytest.mark.parametrize(
    "variant",
    [
        {"devices": 2},
        {"compile": {"steps_per_execution": 4}},
        {"compile": {"run_eagerly": True}},
        {"compile": {"jit_compile": True}},
        {"checkpoints": "s3://training/run"},
    ],
    ids=str,
)
def test_the_leader_is_killed_and_joins_again(tmp_path, reference, request, monkeypatch, variant):
    if "checkpoints" in variant:
        for name, value in {**request.getfixturevalue("bucket"), "TFDIST_EXT_SPILL": str(tmp_path)}.items():
            monkeypatch.setenv(name, value)
    # XLA draws other dropout masks, also on one device.
    compiled = variant if "jit_compile" in variant.get("compile", {}) else {}
    with Workers(tmp_path, 3, **STANDARD, **variant, elastic={"min_workers": 2}) as workers:
        workers.close_gate(16).start().until_step(16)
        workers.kill(0)
        workers.start(0).until_members(0, 1, 2)
        for result in workers.results(0, 1, 2):
            assert_close(result, reference(**STANDARD, **compiled))
    last = workers.notes("checkpoint_committed")[-1]
    assert (last["by"], last["step"]) == ("worker:1", STEPS)
    assert not any("could not be" in workers.output(index) for index in range(3))


@pytest.mark.full
def test_a_frozen_leader_is_dropped_and_joins_again_in_its_process(tmp_path, reference):
    settings = {**STANDARD, "elastic": {"min_workers": 2}, "strategy": {"peer_timeout_seconds": 5}}
    with Workers(tmp_path, 3, **settings, faults={"worker:0 step 9": "SIGSTOP"}) as workers:
        workers.close_gate(30).start().until_step(30)
        workers.signal(0, signal.SIGCONT)
        workers.until(lambda: workers.notes("membership_changed", 1)[-1]["joined"] == ["worker:0"])
        for result in workers.results(0, 1, 2):
            assert_close(result, reference(**STANDARD))
    assert workers.saved_steps()[-1] == STEPS


@pytest.mark.full
def test_sigterm_ends_one_worker_with_a_checkpoint_and_then_a_waiting_one(tmp_path):
    faults = {"worker:0 step 17": "SIGTERM"}
    with Workers(tmp_path, 2, **STANDARD, elastic={"min_workers": 2}, faults=faults) as workers:
        assert workers.start().wait(0) == 143
        workers.until(lambda: "cannot train, because" in workers.output(1))
        workers.signal(1, signal.SIGTERM)
        assert workers.wait(1) == 143
    assert workers.saved_steps()[-1] == 17


@pytest.mark.parametrize(
    "program",
    [
        "stages",
        *(
            pytest.param(name, marks=pytest.mark.full)
            for name in ("arrays", "py_dataset", "repeated", "shuffled")
        ),
    ],
)
@pytest.mark.full
def test_a_late_worker_catches_up(tmp_path, reference, program):
    settings = {"program": program, "epochs": 12}
    with Workers(tmp_path, 3, **settings, elastic={"min_workers": 2}, start_grace_seconds=0) as workers:
        workers.close_gate(25).start(1, 2).until_step(25)
        saved = [path.read_bytes() for path in tmp_path.glob("*.h5")]
        workers.start(0).until_members(0, 1, 2)
        for result in workers.results(0, 1, 2):
            assert_close(result, reference(**settings))
    assert saved == [path.read_bytes() for path in tmp_path.glob("*.h5")]
    assert workers.notes("step", 0)[0]["step"] > 25


@pytest.mark.full
@pytest.mark.parametrize("program", ["arrays", "py_dataset", "shuffled"])
def test_workers_without_seeds_agree_on_weights_and_order(tmp_path, program):
    settings = {"program": program, "epochs": 12, "seeded": False, "faults": {"worker:0 step 15": "SIGKILL"}}
    with Workers(tmp_path, 3, **settings, elastic={"min_workers": 2}) as workers:
        workers.close_gate(25).start().until_step(25)
        workers.start(0).until_members(0, 1, 2)
        first, *others = workers.results(0, 1, 2)
    assert others == [first, first]
    assert_each_example_once(first)


@pytest.mark.full
def test_a_worker_with_other_data_is_turned_away_and_the_job_continues(tmp_path, reference):
    settings = {"program": "shuffled", "epochs": 12}
    more = {"elastic": {"min_workers": 2}, "start_grace_seconds": 0, "other_data": "worker:2"}
    with Workers(tmp_path, 3, **settings, **more) as workers:
        workers.close_gate(5).start(0, 1).until_step(5)
        assert workers.start(2).wait(2) == 1
        for result in workers.results(0, 1):
            assert_close(result, reference(**settings))
    (error,) = workers.notes("error", 2)
    assert error["type"] == "ConfigurationMismatchError" and "a different batch" in error["message"]


@pytest.mark.full
@pytest.mark.parametrize(("num_workers", "members"), [(4, [0, 2, 3]), (3, [0, 2])])
def test_a_slow_worker_is_evicted(tmp_path, reference, num_workers, members):
    settings = {"program": "slow_input", "epochs": 60}
    elastic = {"min_workers": 2, "max_workers": 3, "evict": {"slowdown": 2, "window_seconds": 8}}
    with Workers(tmp_path, num_workers, **settings, elastic=elastic, slow="worker:1") as workers:
        for result in workers.start().results(*members):
            assert_close(result, reference(**settings))
        assert workers.wait(1) == 0
    (eviction,) = workers.notes("worker_evicted")
    assert (eviction["task"], eviction["phase"]) == ("worker:1", "input")
    assert eviction["replacement"] == ("worker:3" if num_workers == 4 else None)
    assert workers.notes("membership_changed", 0)[-1]["members"] == [f"worker:{index}" for index in members]


@pytest.mark.full
def test_thirty_kills_in_one_run(tmp_path, reference):
    settings, chance = {"program": "standard", "epochs": 40}, random.Random(0)
    with Workers(tmp_path, 4, **settings, elastic={"min_workers": 2}) as workers:
        workers.close_gate().start().until_step(1)
        for _ in range(15):
            workers.until_members(0, 1, 2, 3)
            workers.until_step(workers.notes("step")[-1]["step"] + 3)
            # The second kill may hit a step, the regrouping, or the first victim's admission.
            first, second = chance.sample(range(4), 2)
            time.sleep(chance.uniform(0, 0.5))
            workers.kill(first)
            workers.start(first)
            time.sleep(chance.choice([0, 0.03, 0.3, 3]) * chance.random())
            workers.kill(second)
            workers.start(second)
        workers.until_members(0, 1, 2, 3)
        results = workers.results(0, 1, 2, 3)
    for result in results:
        assert_close(result, reference(**settings))
        assert_each_example_once(result)
    # The run never went back to a checkpoint.
    steps = [note["step"] for note in workers.notes("step")]
    assert all(later >= earlier - 1 for earlier, later in zip(steps, steps[1:], strict=False))
    assert len({note["pid"] for note in workers.notes("step")}) >= 30
