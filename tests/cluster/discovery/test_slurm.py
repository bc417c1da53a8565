"""What Slurm tells a task: the numbers of its manual, damaged ones in one sentence, and nothing built of them."""

import re

import hypothesis
import pytest
from hypothesis import strategies as st

from tfdist_ext._src.cluster.discovery import resolver
from tfdist_ext._src.cluster.discovery.slurm import is_several_tasks, own_gpus
from tfdist_ext.cluster import from_slurm
from tfdist_ext.errors import ClusterSpecError

pytestmark = pytest.mark.quick


def environ(hosts, counts, rank=0, **others):
    return {
        "SLURM_PROCID": str(rank),
        "SLURM_STEP_NODELIST": hosts,
        "SLURM_STEP_TASKS_PER_NODE": counts,
        **others,
    }


@pytest.mark.parametrize(
    ("hosts", "counts", "expected"),
    [
        # Slurm numbers tasks in the order of its list, not of the alphabet: n10 comes after n9.
        ("n[9-10]", "2,1", ["n9:8888", "n9:8889", "n10:8888"]),
        ("m5", "1", ["m5:8888"]),
        ("n[08-10,2],m", "1(x5)", ["n08:8888", "n09:8888", "n10:8888", "n2:8888", "m:8888"]),
        ("r[1-2]n[1-2]", "1(x4)", ["r1n1:8888", "r1n2:8888", "r2n1:8888", "r2n2:8888"]),
        ("a.b-c[1]", "1", ["a.b-c1:8888"]),
    ],
)
def test_h25_tasks_in_slurms_order(hosts, counts, expected):
    cluster = from_slurm(environ=environ(hosts, counts))
    assert [address for _, address in cluster.members] == expected


def test_h25_cyclic_tasks_go_round_the_hosts():
    cluster = from_slurm(environ=environ("n[1-2]", "2,1", 1, SLURM_DISTRIBUTION="cyclic"))
    assert [address for _, address in cluster.members] == ["n1:8888", "n2:8888", "n1:8889"]
    assert str(cluster.task) == "worker:1"


def test_h25_jobs_take_tasks_in_order():
    found = [
        str(from_slurm({"chief": 1, "worker": 2, "ps": 1}, environ=environ("n[1-4]", "1(x4)", rank)).task)
        for rank in range(4)
    ]
    assert found == ["chief:0", "worker:0", "worker:1", "ps:0"]


def test_h25_no_gpu_is_asked_for(monkeypatch):
    monkeypatch.setenv("PATH", "")  # No nvidia-smi.
    assert from_slurm(environ=environ("n", "1")).world_size == 1


@pytest.mark.parametrize(
    ("variables", "words"),
    [
        (environ("n[1-2]", "1"), "names 2 hosts"),
        (environ("n", "1", rank=1), "less than the number of tasks, 1; received 1"),
        (environ("n", "1", rank="x"), "SLURM_PROCID is 'x'"),
        (environ("n", "999999999"), "SLURM_STEP_TASKS_PER_NODE is '999999999'"),
        (environ("n", "1(x999999999)"), "at most 8192 in total"),
        (environ("n", "0"), "SLURM_STEP_TASKS_PER_NODE is '0'"),
        (environ("n[1-999999999]", "1"), "SLURM_STEP_NODELIST is"),
        (environ("n[1-90000]m[1-90000]", "1"), "with at most 8192 hosts"),
        (environ("n[2-1]", "1"), "SLURM_STEP_NODELIST is"),
        (environ("n[1", "1"), "SLURM_STEP_NODELIST is"),
        (environ("n;rm", "1"), "SLURM_STEP_NODELIST is"),
        (environ("n\n0", "1"), "SLURM_STEP_NODELIST is 'n\\n0'"),
        (environ("n", "1", SLURM_DISTRIBUTION="plane=2"), "--distribution=block or cyclic"),
        ({"SLURM_PROCID": "0"}, "SLURM_STEP_NODELIST is not set"),
        ({}, "SLURM_STEP_NODELIST is not set"),
    ],
)
def test_h25_a_damaged_environment_is_one_sentence_and_builds_nothing(variables, words):
    with pytest.raises(ClusterSpecError, match=re.escape(words)) as caught:
        from_slurm(environ=variables)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("jobs", "words"),
    [({"worker": 3}, "has 3 tasks"), ({"worker": 2, "ps": 0}, "has 2 tasks"), ({"wrker": 2}, "`wrker`")],
)
def test_h25_jobs_that_are_not_those_of_slurm(jobs, words):
    with pytest.raises(ClusterSpecError, match=re.escape(words)):
        from_slurm(jobs, environ=environ("n[1-2]", "1(x2)"))


def test_h25_a_port_for_each_task():
    with pytest.raises(ClusterSpecError, match="`first_port` must leave .* consecutive ports"):
        from_slurm(first_port=65535, environ=environ("n", "2"))


@hypothesis.given(st.text(max_size=30), st.text(max_size=30), st.text(max_size=8))
def test_h25_whatever_the_variables_say_there_is_a_cluster_or_a_sentence(hosts, counts, rank):
    try:
        cluster = from_slurm(environ=environ(hosts, counts, rank))
    except ClusterSpecError as error:
        assert "\n" not in str(error).replace(hosts, "").replace(counts, "").replace(rank, "")
    else:
        assert cluster.world_size >= 1


@hypothesis.given(st.lists(st.integers(1, 4), min_size=1, max_size=6), st.booleans(), st.data())
def test_h25_every_rank_finds_itself(counts, is_cyclic, data):
    total = sum(counts)
    rank = data.draw(st.integers(0, total - 1))
    hosts = f"n[1-{len(counts)}]"
    way = {"SLURM_DISTRIBUTION": "cyclic"} if is_cyclic else {}
    cluster = from_slurm(environ=environ(hosts, ",".join(map(str, counts)), rank, **way))
    addresses = [address for _, address in cluster.members]
    assert cluster.rank == rank and len(set(addresses)) == total
    per_host = [sum(a.startswith(f"n{h}:") for a in addresses) for h in range(1, len(counts) + 1)]
    assert per_host == counts


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("chief=1,worker=2,ps=1", ["chief:0", "worker:0", "worker:1", "ps:0"]),
        (" worker = 3, ps=1 ", ["worker:0", "worker:1", "worker:2", "ps:0"]),
        # A job without tasks is none.
        ("worker=4,ps=0", ["worker:0", "worker:1", "worker:2", "worker:3"]),
        ("", ["worker:0", "worker:1", "worker:2", "worker:3"]),
    ],
)
def test_a_batch_script_says_who_does_what(text, expected):
    variables = {"TFDIST_EXT_SLURM_JOBS": text}
    found = [from_slurm(environ=environ("n[1-4]", "1(x4)", rank, **variables)).task for rank in range(4)]
    assert [str(task) for task in found] == expected


@pytest.mark.parametrize("text", ["worker", "worker=x", "worker=-1", "worker=1=2", "worker:2"])
def test_a_damaged_list_of_jobs_is_shown_with_a_good_one(text):
    with pytest.raises(ClusterSpecError, match=r"TFDIST_EXT_SLURM_JOBS is .* like `chief=1,worker=4,ps=2`"):
        from_slurm(environ=environ("n[1-2]", "1(x2)", TFDIST_EXT_SLURM_JOBS=text))


def test_jobs_that_share_a_host_have_ports_of_their_own():
    def ports(job):
        members = from_slurm(environ=environ("n", "64", SLURM_JOB_ID=str(job))).members
        return {int(address.rpartition(":")[2]) for _, address in members}

    a_day = [ports(job) for job in range(300)]
    assert len(set().union(*a_day)) == 300 * 64
    # Linux gives clients ports from 32768.
    assert min(map(min, a_day)) == 10_000 and max(map(max, a_day)) < 32_768


def test_only_tasks_that_srun_started_together_are_a_cluster():
    step = environ("n[1-2]", "1(x2)", 1, SLURM_STEP_NUM_TASKS="2")
    assert is_several_tasks(step)
    cluster, source = resolver.from_environment(step)
    assert (str(cluster.task), cluster.world_size, source) == ("worker:1", 2, "Slurm")
    # A batch script, a step of one task, a shell.
    batch = {"SLURM_JOB_ID": "7", "SLURM_PROCID": "0", "SLURM_NTASKS": "2"}
    for alone in (batch, environ("n", "1", SLURM_STEP_NUM_TASKS="1"), {}):
        assert not is_several_tasks(alone)
        assert resolver.from_environment(alone) == (None, "")


def test_tf_config_counts_before_slurm():
    text = '{"cluster": {"worker": ["a:1", "b:1"]}, "task": {"type": "worker", "index": 0}}'
    step = environ("n[1-2]", "1(x2)", 1, SLURM_STEP_NUM_TASKS="2", TF_CONFIG=text)
    cluster, source = resolver.from_environment(step)
    assert (cluster.address, source) == ("a:1", "TF_CONFIG")


def gpu_task(place, node, *, on_host="4", counts="2(x2)", tasks="4"):
    return {
        "SLURM_STEP_NUM_TASKS": tasks, "SLURM_PROCID": "0", "SLURM_GPUS_ON_NODE": on_host,
        "SLURM_LOCALID": str(place), "SLURM_NODEID": str(node), "SLURM_STEP_TASKS_PER_NODE": counts,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (gpu_task(0, 0), [0, 1]),
        (gpu_task(1, 1), [2, 3]),
        # The hosts have different numbers of tasks.
        (gpu_task(2, 0, counts="4,1", tasks="5"), [2]),
        (gpu_task(0, 1, counts="4,1", tasks="5"), None),
        # Five GPUs for two tasks: the last is left alone.
        (gpu_task(1, 0, on_host="5"), [2, 3]),
        # Fewer GPUs than tasks, and none that Slurm knows of.
        (gpu_task(0, 0, on_host="1"), None),
        (gpu_task(3, 0, on_host="2", counts="4", tasks="4"), [1]),
        (gpu_task(0, 0, on_host=""), None),
        ({}, None),
    ],
)
def test_tasks_of_a_host_share_its_gpus_out(variables, expected):
    seen = int(variables.get("SLURM_GPUS_ON_NODE") or 4)
    found = own_gpus(seen, variables)
    assert (None if found is None else list(found)) == expected


def test_the_tasks_of_a_heterogeneous_job_are_numbered_by_component():
    # As Slurm 22.05 sets them: the step's hosts are sorted, whatever their components.
    environ = {
        "SLURM_PROCID": "3",
        "SLURM_STEP_NODELIST": "host[0-2]",
        "SLURM_STEP_TASKS_PER_NODE": "2,1,3",
        "SLURM_JOB_NODELIST_HET_GROUP_0": "host2",
        "SLURM_JOB_NODELIST_HET_GROUP_1": "host[0-1]",
    }
    cluster = from_slurm({"chief": 1, "ps": 2, "worker": 3}, first_port=1, environ=environ)
    assert (str(cluster.task), cluster.address) == ("worker:0", "host0:1")
    assert {str(task): address for task, address in cluster.members} == {
        "chief:0": "host2:1",
        "ps:0": "host2:2",
        "ps:1": "host2:3",
        "worker:0": "host0:1",
        "worker:1": "host0:2",
        "worker:2": "host1:1",
    }


def test_gpus_that_slurm_has_shared_out_are_left_alone():
    # `--gpus-per-task`: the host has four, and this task sees two.
    assert own_gpus(2, gpu_task(1, 0)) is None


@hypothesis.given(st.integers(1, 8), st.integers(1, 16))
def test_tasks_share_a_gpu_only_if_there_are_too_few(num_tasks, num_gpus):
    shares = [
        own_gpus(num_gpus, gpu_task(place, 0, on_host=str(num_gpus), counts=str(num_tasks), tasks="9"))
        for place in range(num_tasks)
    ]
    taken = [gpu for share in shares if share is not None for gpu in share]
    assert len(set(taken)) == min(len(taken), num_gpus) and set(taken) <= set(range(num_gpus))
    # All or none, and each the same.
    assert len({None if share is None else len(share) for share in shares}) == 1
