"""The division of batches, and the rule that chooses shares, on simulated times."""

import numpy as np
import pytest

from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.synchronous.pacing import request
from tfdist_ext._src.synchronous.pacing.balancer import Balancer, Timing

pytestmark = pytest.mark.quick


def test_each_example_has_one_replica_and_each_replica_is_within_one_of_its_share():
    generator = np.random.default_rng(0)
    for _ in range(300):
        weights = generator.integers(0, 9, generator.integers(1, 6))
        weights[generator.integers(len(weights))] += 1
        shares, size = Shares.of(weights, int(generator.integers(1, 4))), int(generator.integers(0, 99))
        rows, exact = np.array(shares.rows(size)), size * shares.of_replicas / shares.of_replicas.sum()
        assert rows.sum() == size and (abs(rows - exact) <= 1).all() and not rows[exact == 0].any()


def simulate(slowness, steps, *, start=None, size=128, fixed=0.0, noise=0.0, compile_seconds=0.0):
    """Returns each step's examples by worker. `slowness` takes the step; an example takes 5 ms times that."""
    balancer = Balancer(start or Shares.even(len(slowness(0))))
    generator, history = np.random.default_rng(1), []
    for step in range(steps):
        shares = balancer.shares
        rows = shares.rows_of_workers(size)
        seconds = 0.005 * (fixed + np.array(rows)) * slowness(step) * generator.lognormal(0, noise, len(rows))
        seconds = (seconds + compile_seconds * (rows not in history)) * (np.array(rows) > 0)
        history.append(rows)
        balancer.observe(Timing(seconds.tolist(), shares, size, not step, compile_seconds > 0))
    return history


def longest(rows, slowness, fixed=0.0):
    return max((fixed + np.array(rows)) * slowness)


@pytest.mark.parametrize("slowness", [(1, 1, 3, 1), (1, 1, 2, 4), (3, 1), (1,) * 15 + (5,)])
def test_shares_reach_the_best_step_time_within_a_few_steps(slowness):
    size = 32 * len(slowness)
    history = simulate(lambda step: slowness, 40, size=size, noise=0.02)
    best = size / sum(1 / np.array(slowness))
    assert all(longest(rows, slowness) < 1.07 * best for rows in history[4:])


def test_a_fixed_cost_moves_more_examples_than_the_speeds_suggest():
    history = simulate(lambda step: (1, 3), 100, fixed=32)
    assert history[-1][1] < 24 and longest(history[-1], (1, 3), 32) < 1.04 * 144


@pytest.mark.parametrize("noise", [0.02, 0.1, 0.3])
@pytest.mark.parametrize("num_workers", [2, 8])
def test_noise_and_single_stalls_change_nothing(noise, num_workers):
    def slowness(step):
        return [30 if step % 17 == 5 and step % num_workers == one else 1 for one in range(num_workers)]

    assert len(set(simulate(slowness, 1000, noise=noise))) == 1


@pytest.mark.parametrize(("num_workers", "fixed"), [(2, 0), (4, 10), (16, 4)])
def test_a_worker_that_recovers_gets_an_even_share_again(num_workers, fixed):
    def slowness(step):
        return [8 if step < 30 and not one else 1 for one in range(num_workers)]

    history = simulate(slowness, 80, size=32 * num_workers, fixed=fixed, noise=0.03)
    assert 0 < history[29][0] < 10 and set(history[60:]) == {(32,) * num_workers}


def test_after_a_jump_one_step_moves_the_shares_until_a_false_alarm():
    slow = {**dict.fromkeys(range(10, 20), 0), **dict.fromkeys(range(20, 60), 1)}

    def slowness(step):
        return [4 if one == slow.get(step) or (one == 2 and step in (30, 45)) else 1 for one in range(4)]

    history = simulate(slowness, 60)
    assert history[11][0] == 32 and history[12][0] < 12
    assert history[20][1] > 32 and history[21][1] < 12
    assert history[31][2] < 16 and set(history[32:]) == {history[30]}


def test_a_compilation_is_started_only_once_waiting_has_cost_as_much():
    brief = simulate(lambda step: (1, 3) if 5 < step < 12 else (1, 1), 100, compile_seconds=10)
    lasting = simulate(lambda step: (1, 3), 300, noise=0.05, compile_seconds=10)
    assert set(brief) == {(64, 64)} and set(lasting) == {(64, 64), (96, 32)}


def test_absent_workers_get_nothing():
    history = simulate(lambda step: (1, 1, 3), 6, start=Shares((1, 0, 1)))
    assert history[-1] == (96, 0, 32)


def test_shares_that_leave_a_worker_without_examples_are_given_up():
    assert simulate(lambda step: (1, 1), 6, start=Shares((63, 1)), size=8)[-1] == (4, 4)


@pytest.mark.parametrize("given", ["fast", "3,1", (), (0, 1), (1.5, 1), (1, 1001), 3, (1, 2, 3)])
def test_invalid_shares_are_refused(given):
    with pytest.raises(ValueError, match="`shares`"):
        request.checked(given, 2)


def decide(given, num_hosts=2, **used):
    features = {
        name: {f"a feature that is {name}": name in used} for name in ("unsupported", "unmeasured", "inexact")
    }
    return request.decide(given, num_workers=2, num_hosts=num_hosts, **features)


@pytest.mark.parametrize("kind", ["unsupported", "unmeasured", "inexact"])
def test_the_default_stays_even_where_other_shares_could_be_wrong(kind):
    assert decide(None, **{kind: True}) == request.Request(
        why_even=f"the strategy uses a feature that is {kind}"
    )


def test_given_shares_apply_or_are_refused():
    assert decide("auto", num_hosts=1, inexact=True).measures
    assert decide((3, 1), unmeasured=True).weights == (3, 1)
    assert not decide("even").may_be_uneven and not decide((2, 2), unsupported=True).may_be_uneven
    for given, kind in [("auto", "unmeasured"), ("auto", "unsupported"), ((3, 1), "unsupported")]:
        with pytest.raises(ValueError, match="a feature"):
            decide(given, **{kind: True})
