"""Runs whose truth is known: what the events of workers would be that take so long for each phase."""

import random

from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.windows import Windows
from tfdist_ext._src.parameter_server.update_policies.records import AdmittedPush, Batch

STEP = {"input": 0.002, "compute": 0.02, "communication": 0.004, "apply": 0.001, "other": 0.0005}
PUSH = {"wait": 0.001, "input": 0.002, "pull": 0.003, "compute": 0.02, "push": 0.003}


def steps(
    num_workers=3,
    num_steps=1000,
    slow=None,
    phase="compute",
    factor=1.0,
    during=(0.0, 1.0),
    noise=0.1,
    seed=0,
    num_periods=1,
    share=1.0,
):
    """Returns a synchronous run.

    Args:
        num_workers: Workers.
        num_steps: Steps of each.
        slow: Number of the slow worker, or None.
        phase: What takes it longer.
        factor: How many times as long.
        during: From which to which part of the run.
        noise: Standard deviation of the logarithm of each time.
        seed: Of the noise.
        num_periods: How often `during` repeats, in as many parts of the run.
        share: That of the slow worker while it is slow.
    """
    chance, now, shares = random.Random(seed), 1000.0, [[] for _ in range(num_workers)]
    told = [{"began": [], "ended": [], "seconds": {name: [] for name in STEP}} for _ in range(num_workers)]
    for number in range(num_steps):
        is_slow = during[0] <= num_periods * number / num_steps % 1 < during[1]
        times = []
        for worker in range(num_workers):
            seconds = {name: value * chance.lognormvariate(0.0, noise) for name, value in STEP.items()}
            if worker == slow and is_slow:
                seconds[phase] *= factor
            own = share if worker == slow else (num_workers - share) / max(num_workers - 1, 1)
            shares[worker].append(own if is_slow and share != 1 else 1.0)
            times.append(
                seconds | {name: seconds[name] * shares[worker][-1] for name in ("input", "compute")}
            )
        # Everybody waits for the last one before it sums.
        ready = [one["input"] + one["compute"] for one in times]
        for worker, seconds in enumerate(times):
            seconds["communication"] += max(ready) - ready[worker]
            told[worker]["began"].append(now)
            told[worker]["ended"].append(now + sum(seconds.values()))
            for name, value in seconds.items():
                told[worker]["seconds"][name].append(value)
        now += max(sum(seconds.values()) for seconds in times)
    windows, records = Windows(), [made("MultiWorkerMirroredStrategy", worker=num_workers)]
    for worker, fields in enumerate(told):
        event = {
            "task": f"worker:{worker}",
            "first": 1,
            "rows": [32] * num_steps,
            "shares": shares[worker],
            "hidden_seconds": [0.0] * num_steps,
        }
        records += windows.heard("steps_timed", {**event, **fields})
    return Run.of(records)


def pushes(
    num_workers=3,
    seconds_long=30.0,
    slow=None,
    phase="compute",
    factor=1.0,
    noise=0.1,
    seed=0,
    policy="Asynchronous()",
    apply_seconds=0.001,
    sent=None,
):
    """Returns a run with parameter servers, on which nobody waits for anybody; see `steps`.

    `sent` holds the fields of a `push_sent` event that follows each push of the slow worker.
    """
    chance, windows, records = random.Random(seed), Windows(), []
    free, version = [1000.0] * num_workers, 0
    while min(free) < 1000.0 + seconds_long:
        worker = free.index(min(free))
        seconds = {name: value * chance.lognormvariate(0.0, noise) for name, value in PUSH.items()}
        if worker == slow:
            for name in ("pull", "push") if phase == "network" else (phase,):
                seconds[name] *= factor
        began = free[worker] + seconds["wait"]
        ended = free[worker] = free[worker] + sum(seconds.values())
        event = {"task": f"worker:{worker}", "push_id": version, "outcome": "admitted", "rows": 32}
        records += windows.heard(
            "push_computed", {**event, "began": began, "ended": ended, "seconds": seconds}
        )
        if sent and worker == slow:
            records += windows.heard("push_sent", {"push_id": version, **sent})
        push = AdmittedPush(
            version, worker, (Batch(worker, version),), max(0, version - 2), 0, 0, min(version, 2), 32
        )
        applied = {
            "version": version,
            "pushes": (push,),
            "began": ended + 0.0005,
            "ended": ended + 0.0005 + apply_seconds,
        }
        records += windows.heard("step_applied", applied)
        version += 1
    about = made("ParameterServerStrategy", policy=policy, worker=num_workers, ps=1)
    return Run.of([about, *records, *windows.rest()])


def made(strategy, policy=None, **tasks):
    """Returns the record of a strategy."""
    record = {"kind": "strategy_made", "at": 999.0, "task": "worker:0", "strategy": strategy, "tasks": tasks}
    return record if policy is None else {**record, "policy": policy}
