"""A network partition between elastic workers never trains two models."""

import itertools

import pytest

from tests.synchronous.elastic.workers import Workers, assert_close, one_device
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.usefixtures("preloaded_python"),
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]
PROGRAM = {"program": "standard", "epochs": 16}


@pytest.mark.parametrize("is_healed_in_time", [True, False])
@pytest.mark.parametrize(("majority", "minority"), [([1, 2, 3], [0]), ([0, 3], [1, 2])])
def test_only_the_majority_trains(tmp_path, majority, minority, is_healed_in_time):
    expected = one_device(tmp_path / "one device", **PROGRAM)
    settings = {
        # One worker would be enough, so only the vote can stop the minority.
        "elastic": {"min_workers": 1, "timeout_seconds": 120 if is_healed_in_time else 8},
        "strategy": {"cluster_secret": "a secret of this test alone", "peer_timeout_seconds": 3},
    }
    with lab.Lab(4) as network:
        hosts = network.hosts
        addresses = [f"{host.address}:2222" for host in hosts]
        with Workers(
            tmp_path, 4, addresses, lambda i: hosts[i].command([]), **PROGRAM, **settings
        ) as workers:
            workers.close_gate().start().until_step(5)
            for inside, outside in itertools.product(minority, majority):
                hosts[inside].cut("in", hosts[outside])
                hosts[inside].cut("out", hosts[outside])
            workers.until_members(*majority)
            regrouped_at = workers.notes("membership_changed", majority[0])[-1]["step"]
            workers.until_step(regrouped_at + 10)
            if not is_healed_in_time:
                for index in minority:
                    assert workers.wait(index) == 84
                    (error,) = workers.notes("error", index)
                    assert error["type"] == "WorkersLostError" and "not a majority" in error["message"]
                assert workers.saved_steps()
            assert all(workers.notes("step", index)[-1]["step"] <= regrouped_at + 1 for index in minority)
            for host in hosts:
                host.heal()
            if not is_healed_in_time:
                workers.start(*minority)
            workers.until_members(0, 1, 2, 3)
            for result in workers.results(0, 1, 2, 3):
                assert_close(result, expected)
    assert workers.saved_steps()[-1] == 16 * 11
