"""The search, the settings and their file, with scripted trials and a fake clock."""

import dataclasses
import json
import os
import sys

import pytest

from tfdist_ext._src.tools.launch.tuning import host_gpus, settings_file, table
from tfdist_ext._src.tools.launch.tuning.host import Host, this_host
from tfdist_ext._src.tools.launch.tuning.measurement import Failure, Measurement, RateWindows
from tfdist_ext._src.tools.launch.tuning.search import Search
from tfdist_ext._src.tools.launch.tuning.settings import Settings, worker_runtime
from tfdist_ext._src.tools.launch.tuning.ssh_hosts import unequal_hosts
from tfdist_ext._src.tools.launch.tuning.trial import PythonCommand

pytestmark = [pytest.mark.processes, pytest.mark.quick]
HOST = Host(num_cpus=4, pinnable_cpus=(0, 2, 1, 3))


def measured(rate, **fields):
    return Measurement(**{"rates": [rate] * 8, "batch_size": 32, **fields})


def searched(result_of, host=HOST, max_seconds=1000, **options):
    """Returns a finished search, its text and its trials, each of which takes 10 seconds."""
    tried = []

    def trial(settings, timeout_seconds):
        assert 10 * len(tried) + timeout_seconds <= max_seconds
        tried.append(settings)
        return result_of(settings)

    search = Search(trial, lambda: 10 * len(tried), host, max_seconds=max_seconds, **options)
    search.run()
    return search, " ".join(table.render(search).split()), tried


def test_gains_accumulate_and_a_failure_is_a_row():
    def result_of(one):
        rate = 100 * (1.4 if one.onednn else 1) * {1: 1, 2: 1.5, 4: 1.2}[one.num_workers]
        rate *= 1.1 if one.bucket_bytes == 2**20 else 1
        return Failure("no kernel") if one.xla else measured(rate, gradient_bytes=2**26)

    search, text, _ = searched(result_of)
    assert search.best.settings == Settings(num_workers=2, pin_cores=True, onednn=True, bucket_bytes=2**20)
    assert "> 2 pinned workers, oneDNN on*, 1 MiB buckets 231 2.31" in text  # 1.4 * 1.5 * 1.1
    assert "Failed (1 process, oneDNN on*, XLA*): no kernel" in text and "rounding" in text
    assert "One process" not in text


def test_mpi_can_win_where_the_ring_loses_to_one_process():
    def result_of(one):
        return measured(100 if one.num_workers == 1 else 150 if one.mpi else 80)

    search, text, _ = searched(result_of, has_mpi=True)
    assert search.best.settings == Settings(num_workers=2, pin_cores=True, mpi=True)
    assert "> 2 pinned workers, MPI 150" in text
    for options in ({}, {"has_mpi": True, "set_by_user": {"mpi"}}, {"has_mpi": True, "num_workers": 1}):
        assert not any(one.mpi for one in searched(result_of, **options)[2])


@pytest.mark.parametrize("rates", [[102] * 8, [80, 90, 95, 110, 110, 120, 130, 140]])
def test_noise_does_not_win(rates):
    search, text, _ = searched(lambda one: measured(100, rates=rates) if one.onednn else measured(100))
    assert search.best.settings == Settings() and "about as fast as 2 workers" in text


@pytest.mark.parametrize("first", [[50], [100, 200]], ids=["load ends", "lucky run"])
def test_a_gain_must_repeat(first):
    rates = iter(first)
    assert searched(lambda one: measured(next(rates, 100)))[0].best.settings == Settings()


def test_an_unconfirmed_gain_does_not_win_when_time_runs_out():
    search, text, tried = searched(lambda one: measured(200 if one.onednn else 100), max_seconds=35)
    assert len(tried) == 3 and search.best.settings == Settings()
    assert "not confirmed" in text and "--max-seconds" in text


def test_explicit_settings_are_not_tried():
    _, text, tried = searched(lambda one: measured(100, set_by_script=["xla"]), set_by_user={"onednn"})
    assert not any(one.xla or one.onednn for one in tried) and "sets them: onednn, xla" in text


def test_a_required_worker_count_wins_but_is_compared_with_one_process():
    search, text, _ = searched(
        lambda one: measured(180 if one.num_workers == 1 else 100, batch_size=32 * one.num_workers),
        num_workers=2,
    )
    assert search.best.settings == Settings(num_workers=2)
    assert (
        "1.80 times as fast as 2 workers" in text and "32 examples in one process, 64 with 2 workers" in text
    )


def test_workers_that_would_exceed_the_memory_are_not_started():
    host = dataclasses.replace(HOST, memory_bytes=3 * 2**30)
    _, text, tried = searched(
        lambda one: measured(100 * one.num_workers, peak_bytes=2**30 * one.num_workers), host
    )
    assert max(one.num_workers for one in tried) == 2 and "4.0 GiB" in text


def on_gpus(rate, num_gpus=4, **fields):
    usual = {"num_gpus": num_gpus, "num_replicas": num_gpus, "uses_xla": True, "gradient_bytes": 2**26}
    return measured(rate, **usual | fields)


def test_gpus_get_both_layouts_and_bucket_sizes_with_and_without_xla():
    # Only a combination wins, and each step towards it is slower than the baseline.
    rates = {(4, None, None): 90, (1, False, None): 70, (4, False, None): 80, (4, False, 2**20): 130}
    search, text, tried = searched(
        lambda one: on_gpus(rates.get((one.num_workers, one.xla, one.bucket_bytes), 100)), has_mpi=True
    )
    assert search.best.settings == Settings(num_workers=4, xla=False, bucket_bytes=2**20)
    assert "> 4 workers, XLA off*, 1 MiB buckets 130 1.30" in text
    assert set(tried) == {
        Settings(num_workers=4),
        Settings(xla=False),
        *(Settings(bucket_bytes=size) for size in (None, 2**20, 2**25)),
        *(Settings(num_workers=4, xla=False, bucket_bytes=size) for size in (None, 2**20, 2**25)),
    }


@pytest.mark.parametrize(
    ("fields", "others"),
    [
        ({"num_gpus": 1}, [Settings(xla=False)]),
        ({"num_gpus": 1, "uses_xla": False}, [Settings(xla=True)]),
        ({"has_strategy": False}, []),
        ({"set_by_script": ["num_workers", "bucket_bytes"]}, [Settings(xla=False)]),
        ({"set_by_script": ["xla"], "gradient_bytes": 100}, [Settings(num_workers=4)]),
    ],
)
def test_gpu_trials_that_cannot_matter_are_skipped(fields, others):
    assert searched(lambda one: on_gpus(100, **fields))[2] == [Settings(), *others]


def test_a_layout_that_fails_on_gpus_is_not_tried_again():
    _, _, tried = searched(lambda one: Failure("no") if one.num_workers > 1 else on_gpus(100))
    assert [one for one in tried if one.num_workers > 1] == [Settings(num_workers=4)] and len(tried) == 7


@pytest.mark.parametrize(
    ("num_gpus", "note"), [(1, "workers share GPUs"), (3, "leave 1 of the 3 GPUs unused")]
)
def test_required_workers_that_do_not_fit_the_gpus_are_reported(num_gpus, note):
    search, text, _ = searched(lambda one: on_gpus(200 / one.num_workers, num_gpus), num_workers=2)
    assert search.best.settings == Settings(num_workers=2) and note in text
    assert "One process with all GPUs is 2.00 times as fast" in text


@pytest.mark.parametrize(
    ("version", "stored", "variable"),
    [(1, False, None), (1, True, "1"), (2, None, None), (2, False, "0"), (2, True, "1")],
)
def test_only_format_2_can_turn_xla_off(version, stored, variable, tmp_path):
    (tmp_path / "tuned.json").write_text(json.dumps({"format": version, "settings": {"xla": stored}}))
    settings = settings_file.read(tmp_path / "tuned.json").settings
    assert worker_runtime(settings, 0, host=HOST, inherited={}).variables.get("TFDIST_EXT_XLA") == variable


def test_settings_for_other_gpus_are_not_applied_silently(tmp_path, monkeypatch):
    written = settings_file.Tuned(settings=Settings(num_workers=2), gpus=("T4", "T4"), uses_gpus=True)
    settings_file.write(tmp_path / "tuned.json", written)
    tuned = settings_file.read(tmp_path / "tuned.json")
    assert tuned == written and tuned.adapted(2, 4, ["T4", "T4"]) == (tuned.settings, [])
    for gpus, found in [(["L4", "L4"], "2 x L4"), (["T4"] * 4, "4 x T4"), ([], "no GPU")]:
        assert f"tuned on 2 x T4, but this job has {found}." in tuned.adapted(2, 4, gpus)[1][0]
    with pytest.raises(ValueError, match="2 workers would share. Pass --workers 1"):
        tuned.adapted(2, 4, ["T4"])
    assert len(tuned.adapted(1, 4, ["T4"])[1]) == 1

    monkeypatch.setattr(host_gpus, "names", lambda is_expected: ("T4",))
    assert (
        "tuned on CPUs, but this job has 1 x T4"
        in settings_file.Tuned(settings=Settings(), gpus=()).adapted(1, 4)[1][0]
    )
    # The script hid the GPU from the trials; and a file without hardware fits everywhere.
    assert not settings_file.Tuned(settings=Settings(), gpus=("T4",)).adapted(1, 4)[1]
    assert not settings_file.Tuned(settings=Settings()).adapted(1, 4)[1]


def test_rates_exclude_the_warm_up():
    windows = RateWindows(seconds=3)
    for call in range(17):  # Five calls fill 1 s of warm-up, and twelve fill 3 s.
        assert not windows.is_complete
        windows.add(1000 if call < 5 else 8, 60 + call / 4)
    assert windows.is_complete and windows.rates == [32] * 6


def test_workers_get_separate_cpus_and_keep_the_users_variables():
    settings = Settings(num_workers=2, pin_cores=True, onednn=True, keep_memory=True)
    users = {"TF_ENABLE_ONEDNN_OPTS": "0", "TFDIST_EXT_KEEP_FREED_MEMORY": "0", "OMP_NUM_THREADS": "1"}
    first, second = (worker_runtime(settings, index, host=HOST, inherited=users) for index in range(2))
    assert (first.cpus, second.cpus) == ((0, 2), (1, 3))
    assert first.variables == {"TF_NUM_INTRAOP_THREADS": "2", "TF_NUM_INTEROP_THREADS": "2"}
    assert worker_runtime(dataclasses.replace(settings, num_workers=5), 4, host=HOST).cpus is None


@pytest.mark.parametrize(
    ("group", "files"),
    [
        ("0::/job/task", {"job/cpu.max": "250000 100000", "job/task/cpu.max": "max 100000"}),
        ("1:cpu:/job", {"cpu/job/cpu.cfs_quota_us": "250000", "cpu/job/cpu.cfs_period_us": "100000"}),
    ],
)
def test_a_cgroup_quota_limits_the_cpus_and_prevents_pinning(group, files, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))
    assert this_host(tmp_path) == Host(num_cpus=8, pinnable_cpus=tuple(range(8)))
    for name, text in {
        "proc/self/cgroup": group,
        **{f"sys/fs/cgroup/{k}": v for k, v in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert this_host(tmp_path) == Host(num_cpus=3)


def test_pinned_workers_stay_within_numa_nodes(tmp_path, monkeypatch):
    """One socket has two nodes, whose CPUs are numbered alternately."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(10)))
    for cpu in range(10):
        (tmp_path / f"sys/devices/system/cpu/cpu{cpu}/node{cpu % 2}").mkdir(parents=True)
    host = this_host(tmp_path)
    assert host.shares(1) == [(0, 2, 4, 6, 8, 1, 3, 5, 7, 9)]
    assert host.shares(2) == [(0, 2, 4, 6, 8), (1, 3, 5, 7, 9)]
    assert host.shares(4) == [(0, 2), (4, 6), (1, 3), (5, 7)]


def test_thread_counts_apply_only_to_the_tuned_share_of_cpus(tmp_path):
    tuned = settings_file.Tuned(settings=Settings(onednn=True, intra_op_threads=4), num_cpus=8)
    settings_file.write(tmp_path / "tuned.json", tuned)
    assert settings_file.read(tmp_path / "tuned.json").adapted(1, 8) == (tuned.settings, [])
    settings, (warning,) = tuned.adapted(1, 2)
    assert settings == Settings(onednn=True) and "8 when the settings were tuned, 2 in this job" in warning


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ([], 'the object "settings"'),
        ({"format": 3}, "Upgrade tfdist_ext"),
        ({"settings": {"onedn": True}}, "unknown setting 'onedn'"),
        ({"settings": {"xla": "false"}}, "`xla` must be true or false"),
        ({"format": 2, "settings": {}, "gpus": 2}, "`gpus` must be a list"),
        ({"format": 2, "settings": {}, "uses_gpus": "no"}, "`uses_gpus` must be true or false"),
        ({"settings": {"num_workers": 0}}, "`num_workers` must be a positive"),
    ],
)
def test_an_invalid_file_is_explained(document, message, tmp_path):
    (tmp_path / "tuned.json").write_text(json.dumps(document))
    with pytest.raises(ValueError, match=message):
        settings_file.read(tmp_path / "tuned.json")


def test_only_commands_that_can_be_probed_are_accepted():
    interpreter = [sys.executable, "-u", "-W", "error"]
    assert PythonCommand.of([*interpreter, "-m", "a", "-u"]) == PythonCommand(interpreter, ["-m", "a", "-u"])
    with pytest.raises(ValueError, match="is not Python"):
        PythonCommand.of(["sh", "train.sh"])
    with pytest.raises(ValueError, match="a script or a module"):
        PythonCommand.of([sys.executable, "-c", "pass"])


def test_on_several_hosts_the_counts_are_per_host_and_one_worker_has_buckets():
    def result_of(one):
        return measured((120 if one.bucket_bytes == 2**20 else 100) / one.num_workers, gradient_bytes=2**26)

    search, text, _ = searched(result_of, num_hosts=2)
    assert search.best.settings == Settings(bucket_bytes=2**20)
    assert "> 1 process per host, 1 MiB buckets" in text and "needs no distribution" not in text
    assert "One process per host is 2.40 times as fast as 2 workers per host" in text


@pytest.mark.parametrize(
    ("measured_on", "num_hosts", "ignored"),
    [
        ({"num_cpus": 4}, 1, {}),
        ({"num_cpus": 4}, 2, {"bucket_bytes": None, "xla": None}),
        ({"num_cpus": 4, "num_hosts": 2}, 4, {}),
        ({"num_cpus": 4, "num_hosts": 2}, 1, {"bucket_bytes": None}),
        ({}, 2, {}),
    ],
)
def test_what_depends_on_the_network_applies_only_as_it_was_measured(
    tmp_path, measured_on, num_hosts, ignored
):
    settings = {"num_workers": 2, "onednn": True, "xla": True, "bucket_bytes": 2**25}
    (tmp_path / "tuned.json").write_text(json.dumps({"format": 2, "settings": settings, **measured_on}))
    tuned, warnings = settings_file.read(tmp_path / "tuned.json").for_hosts(num_hosts)
    assert tuned.settings == Settings(**settings | ignored)
    assert len(warnings) == bool(ignored) and all(f"`{name}`" in warnings[0] for name in ignored)


def test_hosts_need_equal_resources_per_worker():
    resources = {name: {"host": {"num_cpus": count}, "gpus": []} for name, count in (("a", 16), ("b", 8))}
    assert not unequal_hosts({"a": 2, "b": 1}, resources)
    assert "has 8 CPUs per worker, but a has 16 CPUs" in str(unequal_hosts({"a": 1, "b": 1}, resources)["b"])
