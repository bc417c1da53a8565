"""Tasks whose script, modules, flags or arguments differ get an error, unless the difference belongs to the task."""

import importlib
import importlib.util
import json
import shlex
import sys

import pytest
from absl import logging

from tfdist_ext._src.cluster.checks import preflight, program
from tfdist_ext._src.cluster.checks.preflight import check_records, describe_this_task
from tfdist_ext.cluster import ClusterSpecification, Task
from tfdist_ext.errors import ConfigurationMismatchError

pytestmark = pytest.mark.quick
JOBS = {"chief": ["a:1"], "worker": ["b:1"]}
TASKS, HOSTS = (Task("chief", 0), Task("worker", 0)), ("one", "two")


@pytest.fixture
def describe(tmp_path, monkeypatch):
    """Returns the record of a task that runs a script in its own directory, after a transfer as JSON."""

    def of_task(rank, line="", source=b"print(1)\n", flags=None, may_differ=""):
        (folder := tmp_path / HOSTS[rank]).mkdir(exist_ok=True)
        (folder / "train.py").write_bytes(source)
        monkeypatch.chdir(folder)
        monkeypatch.setenv("TFDIST_EXT_MAY_DIFFER", may_differ)
        monkeypatch.setattr("socket.gethostname", lambda: HOSTS[rank])
        monkeypatch.setattr(program, "_declared", None)
        if flags is None:
            monkeypatch.setattr(sys.modules["__main__"], "__file__", str(folder / "train.py"), raising=False)
            monkeypatch.setattr(sys, "argv", ["train.py", *shlex.split(line)])
        else:
            program.declare(str(folder / "train.py"), shlex.split(line), flags)
        return json.loads(
            json.dumps(describe_this_task(ClusterSpecification.from_jobs(JOBS, task=TASKS[rank])))
        )

    return of_task


def message_of(records, **options):
    with pytest.raises(ConfigurationMismatchError) as caught:
        check_records(records, **options)
    assert "chief:0 runs on host one, and worker:0 on host two." in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize("flags", [None, {}], ids=["python", "train"])
def test_a_stale_script_is_named(describe, flags):
    stale = describe(1, source=b"print(2)\n", flags=flags)
    assert "differ in the script `train.py`" in message_of([describe(0, flags=flags), stale])
    check_records([describe(0, flags=flags, may_differ="other.py, train.py"), stale])


def test_line_endings_are_no_difference(describe):
    check_records([describe(0), describe(1, source=b"print(1)\r\n")])


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("--rank 0", "--rank 7"),
        ("--task_index=0 --job_name=chief", "--task_index=0 --job_name=worker"),
        ("--local-rank 0 --gpus 0 1", "--local-rank 3 --gpus 2 3"),
        ("0 10", "1 10"),
        ("-r 0 --tag run-000", "-r 1 --tag run-001"),
        ("--as chief --label one_a", "--as worker --label two_a"),
        ("--data /mnt/a --epochs 3", "--epochs=3 --data gs://bucket/b"),
        ("", "--data ../b"),
        ("a/0.csv a/1.csv 3", "b/5.csv 3"),
        ("--model a.keras --peer 10.0.0.1:22", "--model b.keras --peer node-b:2222"),
        ("--is-chief --verbose --save-model --log-level info", ""),
        ("--model-name-or-path /a/base --dataset a/b.csv", "--model-name-or-path ./b --dataset c/d/e"),
        ("--batch_size 8", "--batch-size 8"),
        ("trainer.node_rank=0 lr=1", "trainer.node_rank=5 lr=1"),
        ("--task chief --task-type chief --gpu-id 2", "--task worker --task-type worker --gpu-id 5"),
        ("--hf-token a --model-out best --data-path a", "--hf-token b --model-out last --data-path b"),
    ],
)
def test_arguments_that_belong_to_the_task_may_differ(describe, first, second):
    check_records([describe(0, first), describe(1, second)])


def test_a_name_that_exists_on_one_host_only(describe, tmp_path):
    (tmp_path / "one" / "train").mkdir(parents=True)
    (tmp_path / "two" / "copy").mkdir(parents=True)
    check_records([describe(0, "--mode train"), describe(1, "--mode train")])
    check_records([describe(0, "--data train"), describe(1, "--data copy")])
    check_records([describe(0, "--model train/new"), describe(1, "--model copy/new")])


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        ("--epochs 1", "--epochs 2", "`--epochs`: '1' on chief:0, '2' on worker:0"),
        ("--rank 0 --rate 0.1", "--rank 1 --rate 1.1", "`--rate`: '0.1' on chief:0, '1.1' on worker:0"),
        ("--augment", "", "`--augment`: given on chief:0, absent on worker:0"),
        ("--shift -1", "--shift -2", "`--shift`: '-1' on"),
        ("--task-weight 2", "--task-weight 3", "`--task-weight`"),
        ("--per-device-batch 2", "--per-device-batch 3", "`--per-device-batch`"),
        ("--loss losses.huber", "--loss losses.mse", "`--loss`"),
        ("/a 10", "/b 20", "`positional arguments`: '/a 10' on"),
        ("--data=/a 10", "--data=/b 20", "`positional arguments`: '10' on"),
        ("model.rate=2", "model.rate=3", "`model.rate`"),
        ("--sizes" + " 8" * 200, "--sizes" + " 8" * 199 + " 9", "`--sizes`"),
        ("--model-id small", "--model-id large", "`--model-id`"),
        ("--ignore-index 255", "--ignore-index 100", "`--ignore-index`"),
        ("--task regression", "--task ranking", "`--task`"),
        ("--task_name mrpc", "--task_name cola", "`--task-name`"),
        ("--label-key clicks", "--label-key sales", "`--label-key`: 'sha256:"),
        ("--drop-path 0.1", "--drop-path 0.2", "`--drop-path`"),
        ("--drop_out 0.1", "--drop_out 0.2", "`--drop-out`"),
        ("--share 1/3", "--share 1/4", "`--share`"),
        ("--tokenizer google/gemma-2b", "--tokenizer google/gemma-1.1-2b", "`--tokenizer`"),
        ("--model_name_or_path a/base", "--model_name_or_path a/tuned", "`--model-name-or-path`"),
        ("hf://google/gemma-2b", "hf://google/gemma-2b-it", "`positional arguments`"),
    ],
    ids=range(22),
)
@pytest.mark.parametrize("flags", [None, {}], ids=["python", "train"])
def test_other_arguments_are_named_and_the_advice_allows_them(describe, first, second, words, flags):
    message = message_of([describe(0, first, flags=flags), describe(1, second, flags=flags)])
    assert words in message
    pattern = message.partition("TFDIST_EXT_MAY_DIFFER='")[2].partition("'")[0]
    check_records([describe(0, first, flags=flags), describe(1, second, flags=flags, may_differ=pattern)])


def test_a_pattern_allows_only_what_it_matches(describe):
    first = describe(0, "--my_tag a --rate 2", may_differ="--my_*")
    message = message_of([first, describe(1, "--my_tag b --rate 3")])
    assert "--rate" in message and "tag" not in message


def test_credentials_are_not_sent_and_the_record_stays_small(describe):
    files = " ".join(f"data/{number}.csv" for number in range(5000))
    text = json.dumps(describe(0, f"--api-key hunter2 --vault-token hunter2 --inputs {files}"))
    assert "hunter2" not in text and len(text) < 2000


def test_the_arguments_of_an_installed_program_are_not_the_users(describe, monkeypatch):
    assert "arguments" in describe(0, "--startup 1")
    monkeypatch.setattr(sys.modules["__main__"], "__file__", pytest.__file__)
    assert "arguments" not in program.describe()


def test_a_flag_on_one_task_cannot_be_allowed(describe):
    records = [describe(0, flags={"--checkpoints": ""}, may_differ="*"), describe(1)]
    message = message_of(records, on_mismatch="warn")
    assert "the flag `--checkpoints` of `tfdist-ext train`: given on chief:0, absent on worker:0" in message


def test_another_seed_flag_can_be_allowed(describe):
    assert "`--seed`" in message_of([describe(0, flags={"--seed": "1"}), describe(1, flags={})])
    check_records([describe(0, flags={"--seed": "1"}, may_differ="--seed"), describe(1, flags={})])


@pytest.mark.parametrize(
    ("other", "is_same"),
    [
        (b'# A note.\n\nDATA = "/mnt/a"  # More.\nRATE = 1\nMARK = "#1"\n', True),
        (b"DATA = 'gs://b/c'\nRATE = 1\nMARK = \"#1\"\n", True),
        (b'DATA = "/mnt/a"\nRATE = 2\nMARK = "#1"\n', False),
        (b'DATA = "/mnt/a"\nRATE = 1\nMARK = "#2"\n', False),
        (b'DATA = "/mnt/a"\n RATE = 1\nMARK = "#1"\n', False),
    ],
)
def test_a_module_may_differ_in_comments_and_paths(other, is_same):
    digest = program.digest_of_module(b'DATA = "/mnt/a"\nRATE = 1\nMARK = "#1"\n')
    assert (program.digest_of_module(other) == digest) is is_same


def test_local_modules_are_those_outside_installed_packages(tmp_path, monkeypatch):
    files = ["own/mine/__init__.py", "own/mine/losses.py", "site-packages/theirs.py", "target/vendored.py"]
    for name in [*files, "target/vendored-1.dist-info/METADATA", "own/postponed.py"]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("raise ImportError\n" if "postponed" in name else "RATE = 1\r\n")
        monkeypatch.syspath_prepend(tmp_path / name.partition("/")[0])
    before, loaded = program.local_modules(), set(sys.modules)
    try:
        for name in ("mine.losses", "theirs", "vendored"):
            importlib.import_module(name)
        spec = importlib.util.find_spec("postponed")
        sys.modules["postponed"] = importlib.util.module_from_spec(spec)
        importlib.util.LazyLoader(spec.loader).exec_module(sys.modules["postponed"])
        found = program.local_modules()
        (tmp_path / "own/mine/losses.py").write_text("RATE = 2\n")
        sys.modules["another"] = sys
        assert program.local_modules() == found
    finally:
        for name in set(sys.modules) - loaded:
            del sys.modules[name]
    assert found.keys() - before.keys() == {"mine/__init__.py", "mine/losses.py", "postponed.py"}
    assert found["mine/losses.py"] == program.digest_of_module(b"RATE = 1\n")
    assert not any(name.startswith(("tfdist_ext", "json", "pytest")) for name in found)


def test_a_configuration_file_counts_as_a_module(describe, tmp_path):
    def digest(text):
        describe(0, "--config run.yaml")
        (tmp_path / "one" / "run.yaml").write_text(text)
        program._settings_files.cache_clear()
        return program.local_modules()["run.yaml"]

    assert digest("rate: 1\ndata: /mnt/a\n") == digest("rate: 1\ndata: /b\n") != digest("rate: 2\ndata: /b\n")


def test_a_stale_module_is_named(monkeypatch):
    records = [{"task": f"worker:{rank}", "host": f"host-{rank}"} for rank in range(3)]
    modules = [{"plots.py": "a"}, {"mine/losses.py": "b"}, {"mine/losses.py": "c"}]
    preflight.check_modules(records[:2], modules[:2])
    with pytest.raises(ConfigurationMismatchError, match="`mine/losses.py`.*worker:2 on host host-2"):
        preflight.check_modules(records, modules)
    for pattern in ("losses.py", "mine/*"):
        preflight.check_modules([{"may_differ": [pattern]}, *records[1:]], modules)
    warnings = []
    monkeypatch.setattr(logging, "warning", lambda text, *values: warnings.append(text % values))
    for _ in range(2):
        preflight.check_modules([{"on_mismatch": "warn"}, *records[1:]], modules)
    assert len(warnings) == 1 and "`mine/losses.py`" in warnings[0]
