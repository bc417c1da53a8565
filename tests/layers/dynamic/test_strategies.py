"""Dynamic tables equal one device in float64 under every strategy, with admission, eviction and rejection."""

import pytest

from tests.layers.dynamic import programs
from tests.parameter_server.in_process.conftest import chief as chief
from tests.synchronous.mirrored import oracle

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("float64")]

# By name: the options of the program, and those that only the distributed run gets.
COMMON = {
    **{
        name: ({"optimizer": name}, {})
        for name in ("adagrad", "adamw", "lazy", "global_clipnorm", "scaled", "multi")
    },
    "accumulated": ({"optimizer": "accumulated"}, {}),
    **{name: ({"model": name}, {}) for name in programs.MODELS if name != "Ranker"},
    "groups": ({"model": "Stacks"}, {"group_size": 1}),
    "eager": ({}, {"run_eagerly": True}),
    "steps_per_execution": ({}, {"steps_per_execution": 2}),
}
WORKERS = {
    **COMMON,
    "replicated": ({}, {"sharded": False}),
    "sharded optimizer": ({}, {"sharded": False, "arguments": {"shard_optimizer": True}}),
    "sharded weights": ({}, {"sharded": False, "arguments": {"shard_weights": True}}),
    "five workers": ({}, {"num_workers": 5}),
    "two devices each": ({"optimizer": "scaled"}, {"devices": 2}),
    "two devices, chained": ({"model": "Chained", "optimizer": "global_clipnorm"}, {"devices": 2}),
    "two devices, mixed": ({"model": "Mixed"}, {"devices": 2}),
    "two devices, two updates": ({"model": "TwoUpdates", "optimizer": "accumulated"}, {"devices": 2}),
    "kernels, stacks": ({"model": "Stacks"}, {"compiling_workers": [0, 1]}),
    "kernels, two updates": ({"model": "TwoUpdates"}, {"compiling_workers": [0, 1]}),
    "kernels on one worker, mixed": ({"model": "Mixed"}, {"compiling_workers": [1], "devices": 2}),
    "tensorflow collectives": (
        {},
        {"sharded": False, "arguments": {"all_reduce": "tensorflow"}, "fresh": True},
    ),
}
SERVERS = {
    **COMMON,
    "one batch at a time": ({}, {"policy": "bounded 0"}),
    # These steps run whole on the first server, which requires unsharded tables.
    "TwoUpdates": ({"model": "TwoUpdates"}, {"num_shards": 1, "policy": "bounded 0"}),
    "eager": ({}, {"run_eagerly": True, "num_shards": 1, "policy": "bounded 0"}),
}


def assert_same(result, expected):
    result["history"] = {name: result["history"][name] for name in expected["history"]}
    oracle.assert_same_run(result, expected, 1e-12)
    assert result["statistics"] == expected["statistics"]
    assert expected["statistics"]["items"]["evictions"] > 0
    assert expected["statistics"]["full"]["rejections"] > 0
    assert expected["statistics"]["frozen"]["admissions"] == 0


@pytest.mark.parametrize("name", WORKERS)
def test_workers(name, worker_pool):
    options, of_workers = WORKERS[name]
    expected = programs.run(None, **options)
    for result in worker_pool.run(programs.on_workers, timeout_seconds=240, **options, **of_workers):
        assert_same(result, expected)
        assert result["serial"] == []


@pytest.mark.parametrize("num_replicas", [1, 3])
def test_local_replicas(num_replicas):
    assert_same(programs.run(oracle.mirrored(num_replicas)), programs.run(None))


@pytest.mark.parametrize("name", SERVERS)
def test_servers(name, chief):
    options, of_servers = SERVERS[name]
    expected = programs.run(None, **options)
    if name == "InBatchNegatives":
        expected["evaluation"] = {}  # Its loss depends on the batch size, and `evaluate` has no rounds.
    assert_same(chief(programs.on_servers, **options, **of_servers), expected)
