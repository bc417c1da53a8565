"""A slow worker is named with its phase and by how much; runs without one name nobody."""

import dataclasses

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.tools.diagnostics import recorded
from tfdist_ext._src.cluster.run_records.analysis.advice import advice
from tfdist_ext._src.cluster.run_records.analysis.split import split_of
from tfdist_ext._src.cluster.run_records.analysis.stragglers import stragglers
from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext._src.collectives.transport.arrivals import Arrivals
from tfdist_ext._src.tools.diagnostics.report import shares
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of
from tfdist_ext.diagnostics import find_stragglers

pytestmark = pytest.mark.quick
# What the estimate of a median over a run may be off: the noise of a record over the root of their number is far less.
TOLERANCE = 0.1


def slow(phase, least_factor):
    return st.fixed_dictionaries(
        {
            "num_workers": st.integers(2, 6),
            "slow": st.integers(0, 1),
            "phase": st.just(phase),
            "factor": st.floats(least_factor, 10.0),
            "noise": st.floats(0.0, 0.2),
            "seed": st.integers(0, 10**6),
        }
    )


@settings(max_examples=25)
@given(slow("compute", 1.5))
def test_a_slow_worker_of_a_synchronous_run_is_named(truth):
    (found,) = stragglers(recorded.steps(num_steps=400, **truth))
    assert (found.task, found.phase, found.is_persistent) == (f"worker:{truth['slow']}", "compute", True)
    assert found.factor == pytest.approx(truth["factor"], rel=TOLERANCE)


@settings(max_examples=25)
# The network takes a fifth of the time of a push: it must be slow for the worker to be.
@given(slow("compute", 1.5) | slow("network", 3.0))
def test_a_slow_worker_with_parameter_servers_is_named(truth):
    (found,) = stragglers(recorded.pushes(seconds_long=10.0, **truth))
    assert (found.task, found.phase) == (f"worker:{truth['slow']}", truth["phase"])
    assert found.factor == pytest.approx(truth["factor"], rel=TOLERANCE)


@settings(max_examples=40)
@given(st.integers(2, 8), st.floats(0.0, 0.4), st.integers(0, 10**6), st.booleans())
def test_chance_names_nobody(num_workers, noise, seed, is_synchronous):
    if is_synchronous:
        run = recorded.steps(num_workers, num_steps=300, noise=noise, seed=seed)
    else:
        run = recorded.pushes(num_workers, seconds_long=8.0, noise=noise, seed=seed)
    assert stragglers(run) == []


@pytest.mark.parametrize("phase", ["input", "apply"])
def test_the_phase_is_where_the_most_is_lost(phase):
    (found,) = stragglers(recorded.steps(slow=2, phase=phase, factor=12.0))
    assert (found.task, found.phase) == ("worker:2", phase)
    assert found.factor == pytest.approx(12.0, rel=TOLERANCE)


def test_who_was_slow_for_a_time_is_told_from_who_still_is():
    (found,) = stragglers(recorded.steps(slow=1, factor=3.0, during=(0.25, 0.5)))
    assert not found.is_persistent
    run = recorded.steps(slow=1, factor=3.0, during=(0.5, 1.0))
    (found,) = stragglers(run)
    # Slow steps are longer: 0.5 * 27.5 ms of 0.5 * (27.5 + 67.5) ms went by before.
    assert found.is_persistent
    assert (found.since - run.began) / (run.ended - run.began) == pytest.approx(27.5 / 95.0, abs=0.05)


def test_what_it_cost_is_what_the_others_waited():
    run = recorded.steps(slow=0, factor=2.0, noise=0.0)
    (found,) = stragglers(run)
    # Each of 1,000 steps took 20 ms longer than it would have.
    assert found.lost_seconds == pytest.approx(1000 * 0.02, rel=0.05)


def test_one_worker_is_compared_with_nobody():
    assert stragglers(recorded.steps(num_workers=1, slow=0, factor=5.0)) == []


def test_find_stragglers_analyzes_the_records_of_this_process(monkeypatch):
    run = recorded.pushes(slow=1, factor=4.0, noise=0.0)
    monkeypatch.setattr(LISTENER, "so_far", lambda: [one for some in run.windows.values() for one in some])
    (found,) = find_stragglers()
    assert (found.task, found.phase, found.factor) == ("worker:1", "compute", pytest.approx(4.0))


@pytest.mark.parametrize(
    ("factor", "expected"), [(4.0, [("worker:1", "network", pytest.approx(4.0))]), (1.0, [])]
)
def test_a_slow_link_of_a_synchronous_run_is_found_from_message_times(factor, expected):
    arrivals = Arrivals(range(3))
    for rank, seconds in enumerate([0.01, 0.01 * factor, 0.01]):
        arrivals.came(rank, 100, sent_at=1.0, now=1.0)
        for sent_at in range(2, 42):
            arrivals.came(rank, 1_000_000, sent_at=sent_at, now=sent_at + seconds)
    run = recorded.steps(noise=0.0)
    run.others["link_timed"] = [
        {"source": f"worker:{rank}", **dataclasses.asdict(times)}
        for rank, times in arrivals.take_times().items()
    ]
    assert [(one.task, one.phase, one.factor) for one in stragglers(run)] == expected


@pytest.mark.parametrize("hidden", [False, True])
def test_a_push_that_is_sent_separately_counts_as_network_time(hidden):
    # Pull and push take 6 ms, so 18 ms more is a factor of 4.
    (found,) = stragglers(recorded.pushes(noise=0.0, slow=1, sent={"seconds": 0.018, "hidden": hidden}))
    assert (found.task, found.phase, found.factor) == ("worker:1", "network", pytest.approx(4.0))


def test_slow_updates_are_not_blamed_on_a_worker(monkeypatch):
    # Each of three workers waits for three updates.
    monkeypatch.setitem(recorded.PUSH, "wait", 0.3)
    summary = summary_of(recorded.pushes(noise=0.0, apply_seconds=0.1))
    assert [one["seconds"]["apply"] for one in summary["split"].values()] == pytest.approx([0.1] * 3)
    assert summary["stragglers"] == []
    assert "Updates are applied" in summary["advice"][0]["text"]


@pytest.mark.parametrize(
    ("steps", "reason", "timed", "expected"),
    [
        (1, None, {"chief_cpu_seconds": 9}, ["The chief is", "90% of a core", "steps_per_execution=25"]),
        (8, "the policy is custom", {"chief_cpu_seconds": 9}, ["The chief is", "but the policy is custom"]),
        (8, None, {"server_seconds": 8}, ["servers are the bottleneck", "80%", "variable_partitioner"]),
        (8, None, {"server_seconds": 3, "paused_seconds": 5}, ["The chief is", "50%", "above 8"]),
        (1, None, {}, ["Updates are applied"]),
    ],
)
def test_the_report_names_the_chief_or_the_servers_as_the_bottleneck(
    monkeypatch, steps, reason, timed, expected
):
    monkeypatch.setitem(recorded.PUSH, "wait", 0.3)
    run = recorded.pushes(noise=0.0, apply_seconds=0.1)
    plan = {"on_servers": steps > 1 and not reason, "steps_per_execution": steps, "reason": reason}
    times = {
        "updates": 900,
        "seconds": 10,
        "chief_cpu_seconds": None,
        "server_seconds": 0,
        "paused_seconds": 0,
    }
    run.others.update(updates_planned=[{"at": 1, **plan}], updates_timed=[{"at": 2, **times, **timed}])
    text = summary_of(run)["advice"][0]["text"]
    assert all(part in text for part in expected), text


def test_a_slow_callback_is_not_mistaken_for_the_network():
    """worker:1 spends 0.1 s in a callback before each step of 5 ms, and worker:0 waits for it in the all-reduce."""
    run = recorded.steps(num_workers=2, noise=0.0)
    template = run.windows["worker:0"][0]

    def record(step, waited):
        seconds = {**dict.fromkeys(template["seconds"], 0.0), "compute": 0.005, "communication": waited}
        ended = run.began + 0.105 * step
        return {**template, "count": 1, "began": ended - 0.005 - waited, "ended": ended, "seconds": seconds}

    windows = {
        f"worker:{i}": [record(step, waited) for step in range(60)] for i, waited in enumerate((0.1, 0.0))
    }
    (found,) = stragglers(delayed := dataclasses.replace(run, windows=windows))
    assert (found.task, found.phase) == ("worker:1", "between")
    split = split_of("steps", windows)
    assert split.tasks["worker:1"].between_seconds == pytest.approx(0.1 * 59 / 60, rel=1e-3)
    (only,) = advice(delayed, split, [found])
    assert only.text.startswith("worker:1 ran callbacks")


def test_a_worker_that_is_slow_at_times_is_named():
    run = recorded.steps(slow=1, factor=4.0, during=(0.0, 0.1), num_periods=5)
    (found,) = stragglers(run)
    assert (found.task, found.is_intermittent, found.is_persistent) == ("worker:1", True, False)
    assert found.lost_seconds == pytest.approx(100 * 3 * 0.02, rel=0.3)
    assert "at times" in summary_of(run)["advice"][0]["text"]


def test_a_worker_with_a_small_share_is_compared_per_example():
    run = recorded.steps(slow=2, factor=3.0, share=3 / 7, noise=0.02)
    (found,) = stragglers(run)
    assert found.task == "worker:2" and found.factor == pytest.approx(3, rel=TOLERANCE)
    # The others compute 9/7 of an even share.
    assert found.lost_seconds == pytest.approx(1000 * 0.022 * 2 / 7, rel=TOLERANCE)
    summary = summary_of(run)
    assert shares.lines(summary) == [
        "worker:2 had a smaller share in 100% of its steps, down to 43% of an even one."
    ]
    assert shares.section(summary).count("<svg") == 3 and not shares.section(summary_of(recorded.steps()))


def test_a_large_share_makes_no_straggler():
    assert stragglers(recorded.steps(slow=0, share=2.0)) == []
