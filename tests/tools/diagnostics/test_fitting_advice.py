"""Advice fits the job, and a slowdown is reported only where the times support it."""

import pytest

from tests.tools.diagnostics import recorded
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.slowdown import SlowdownWatch
from tfdist_ext._src.cluster.run_records.recording.listener import Listener
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of

pytestmark = pytest.mark.quick
FIT = {
    "input": "arrays", "variable_bytes": 17_000, "dense_bytes": 17_000, "steps_per_execution": 1, "num_workers": 2,
    "traffic_options": ["transfer_dtype", "compression"], "overhead_phases": ["communication"],
}  # fmt: skip
MILLISECONDS = {
    "steps": {"input": 4, "compute": 1, "communication": 4, "apply": 1, "other": 0},
    "pushes": {"wait": 8, "input": 1, "pull": 1, "compute": 1, "push": 7, "queue": 1, "held": 0, "apply": 3},
}


def windows(number=200, count=10, kind="steps", task="worker:0", **changes):
    seconds = {phase: count * value / 1e3 for phase, value in (MILLISECONDS[kind] | changes).items()}
    times = {"began": 0.0, "ended": sum(seconds.values()), "seconds": seconds}
    return [{"kind": kind, "task": task, "count": count, **times}] * number


def pushes(**changes):
    return [windows(1, kind="pushes", task=f"worker:{i}", **changes)[0] for i in range(2)] * 200


ON_SERVERS = {"overhead_phases": ["pull", "push", "wait"]}
CASES = {
    "tiny model": (True, {}, windows()),
    "later in the run": (True, {}, windows(compute=9) + windows()),
    "large model": (False, {}, windows(compute=80, communication=40)),
    "within the margin": (False, {}, windows(compute=3.5)),
    "many workers": (False, {"num_workers": 8}, windows()),
    "many workers on one host": (True, {"num_workers": 8, "num_hosts": 1}, windows()),
    "large model on one host": (False, {"num_hosts": 1}, windows(compute=80, communication=20)),
    "divided input": (False, {"input": "dataset"}, windows()),
    "negligible": (False, {}, windows(apply=100)),
    "not comparable": (False, {"overhead_phases": []}, windows()),
    "few seconds": (False, {}, windows(90)),
    "few steps": (False, {}, windows(200, 1, communication=900)),
    "slow warm-up": (False, {}, windows(20, 1, communication=900) + windows(50)),
    "retracing": (False, {}, [{**one, "startup_seconds": 1.0} for one in windows()]),
    "pauses": (False, {}, (windows(1, compute=9) + windows(2, 1, communication=900)) * 50),
    "after fit": (False, {}, [{"kind": "fit_ended"}, *windows()]),
    "other members": (False, {}, [{"kind": "membership_changed"}, *windows()]),
    "servers": (True, ON_SERVERS, pushes()),
    "servers, large model": (False, ON_SERVERS, pushes(compute=50)),
    "servers, untimed": (False, ON_SERVERS, pushes(compute=0)),
    "servers, validation": (False, ON_SERVERS, [{"kind": "epoch_ended", "at": 1.0}, *pushes()[:2]] * 200),
    "servers, warm start": (False, ON_SERVERS, windows(kind="pushes")),
    "servers, slow callback": (False, {"overhead_phases": ["pull", "push"]}, pushes(wait=40)),
}


@pytest.mark.parametrize("case", CASES)
def test_a_slowdown_needs_evidence(case):
    expected, fit, records = CASES[case]
    found = map(SlowdownWatch().add, [{"kind": "fit_described", **FIT, **fit}, *records] * 2)
    assert sum(one is not None for one in found) == expected


def advice_of(run):
    return " ".join(one["text"] for one in summary_of(run)["advice"])


def test_the_console_and_the_report_say_the_same_once(caplog):
    listener, count = Listener(), 3000
    edges = [step / 100 for step in range(count + 1)]
    seconds = {phase: [value / 1e3] * count for phase, value in MILLISECONDS["steps"].items()}
    steps = {"task": "worker:0", "first": 1, "rows": [32] * count, "hidden_seconds": [0.0] * count}
    listener("fit_described", FIT)
    listener("steps_timed", {**steps, "began": edges[:-1], "ended": edges[1:], "seconds": seconds})
    (message,) = caplog.messages
    assert "10.0 ms per step, a worker spends 10% computing gradients and 40% communicating" in message
    assert advice_of(Run.of(listener.so_far())).count(message) == 1


LARGE = {"dense_bytes": 50 << 20}


@pytest.mark.parametrize(
    ("fits", "hosts", "expected"),
    [
        ([{}], "ab", {"arrays"}),
        ([], "ab", set()),
        ([LARGE], "aa", {"arrays"}),
        ([LARGE], "a", {"arrays", "bfloat16", "TopK"}),
        ([{**LARGE, "input": "dataset"}], "ab", {"interleave", "bfloat16", "TopK"}),
        ([{**LARGE, "traffic_options": [], "input": "py_dataset"}], "ab", {"PyDataset"}),
        ([LARGE, {"input": "dataset"}], "ab", set()),
    ],
)
def test_remedies_fit_the_job(monkeypatch, fits, hosts, expected):
    monkeypatch.setitem(recorded.STEP, "compute", 0.002)
    run = recorded.steps(num_workers=2, num_steps=100, noise=0.0)
    run.others["fit_described"] = [FIT | fit for fit in fits]
    run.processes = [{"task": f"worker:{index}", "host": host} for index, host in enumerate(hosts)]
    text = advice_of(run)
    assert {
        word for word in ("arrays", "interleave", "PyDataset", "bfloat16", "TopK") if word in text
    } == expected


@pytest.mark.parametrize(
    "policy", ["Asynchronous()", "BoundedStaleness(4)", "Synchronous(num_backup_workers=1)"]
)
@pytest.mark.parametrize("hosts", ["aaa", "abc"])
def test_only_a_worker_with_its_own_machine_should_get_another(policy, hosts):
    run = recorded.pushes(slow=1, factor=3.0, policy=policy)
    run.processes = [{"task": f"worker:{index}", "host": host} for index, host in enumerate(hosts)]
    assert ("replace the machine" if hosts == "abc" else "what else uses its cores") in advice_of(run).lower()


def test_a_step_that_is_not_data_parallel_is_not_blamed_on_a_machine():
    run = recorded.steps(num_steps=200, slow=0, factor=9.0)
    assert "Replace the machine" in advice_of(run)
    run.others["step_planned"] = [{"method": "train_step", "data_parallel": False, "reason": "it sorts"}]
    assert "whole batch, because it sorts." in advice_of(run) and "machine" not in advice_of(run)
