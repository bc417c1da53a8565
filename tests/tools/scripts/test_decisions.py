"""The order of turns, the strategies that a script names, and the flags of `train`."""

import pytest

from tfdist_ext._src.tools.launch.commands import run, train
from tfdist_ext._src.tools.scripts.source import Script
from tfdist_ext._src.tools.scripts.turn_order import next_ranks

pytestmark = pytest.mark.quick


def waves(hosts, changing):
    done, has_settled, found = set(), False, []
    while ranks := next_ranks(hosts, done, has_settled):
        found.append(ranks)
        done.update(ranks)
        has_settled |= any(rank not in changing for rank in ranks)
    return found


@pytest.mark.parametrize(
    ("hosts", "changing", "expected"),
    [
        ("aaaa", [], [[0], [1, 2, 3]]),
        ("aaaa", [0], [[0], [1], [2, 3]]),
        ("aaaa", [0, 1, 2, 3], [[0], [1], [2], [3]]),
        ("aabbcc", [2, 4], [[0], [1, 2, 4], [3, 5]]),
        ("abab", [], [[0], [1, 2], [3]]),
    ],
)
def test_workers_run_alone_until_files_stop_changing(hosts, changing, expected):
    assert waves(hosts, changing) == expected


@pytest.mark.parametrize(
    ("source", "strategies", "is_for_one_process"),
    [
        ("# MirroredStrategy()\nprint('MirroredStrategy()')", set(), False),
        (
            "try: s = tf.distribute.TPUStrategy(t)\nexcept ValueError: s = tf.distribute.get_strategy()",
            set(),
            False,
        ),
        ("def main():\n    tf.distribute.MirroredStrategy()", {"MirroredStrategy"}, True),
        (
            "from tfdist_ext import strategy_from_environment as make\nmake()",
            {"strategy_from_environment"},
            False,
        ),
    ],
)
def test_the_strategies_of_a_script(source, strategies, is_for_one_process, tmp_path):
    (tmp_path / "a.py").write_text(source)
    script = Script.read(str(tmp_path / "a.py"))
    assert (script.strategies, script.is_for_one_process) == (strategies, is_for_one_process)


CREATE = "def create():\n    return MultiWorkerMirroredStrategy()\n"


@pytest.mark.parametrize(
    ("source", "is_possible"),
    [
        ("fit()\nMultiWorkerMirroredStrategy()", True),
        ("if flag: MultiWorkerMirroredStrategy()\nfit()", False),
        (CREATE + "fit()\ncreate()", True),
        (CREATE + "strategy = create()\nfit()\nmodel.save()", False),
        (CREATE + "strategy = create()\nfit()\nlibrary.train(strategy)", True),
        (CREATE + "for flag in flags:\n    flag and create()\n    fit()", True),
        (CREATE + "def main():\n    fit()\n    create()", True),
        (CREATE + "def main():\n    flag and create()\n    fit()", False),
        ("fit()\n" + CREATE, False),
    ],
)
def test_whether_a_script_can_use_a_cluster_after_its_fit(source, is_possible, tmp_path):
    (tmp_path / "a.py").write_text(source)
    line = source[: source.index("fit()")].count("\n") + 1
    assert Script.read(str(tmp_path / "a.py")).may_use_cluster_after([line]) == is_possible


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plain.py").write_text("")
    (tmp_path / "own.py").write_text("tf.distribute.MirroredStrategy()")
    return tmp_path


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("", "no script to run"),
        ("absent.py", "cannot open 'absent.py'"),
        ("-- python3 plain.py --epochs 2", "tfdist-ext train plain.py --epochs 2"),
        ("a.ipynb", "nbconvert"),
        ("--seed -1 plain.py", "must be an integer from 0"),
        ("--checkpoint-every 5 plain.py", "needs --checkpoints"),
        ("--checkpoints a --checkpoint-every 0 plain.py", "positive number of steps"),
        ("--update-policy synchronous plain.py", "add --ps"),
        ("--ps 1 --update-policy stale plain.py", "must be asynchronous"),
        ("--ps 1 --shard-optimizer plain.py", "only to synchronous jobs"),
        ("--shard-weights own.py", "creates its own strategy"),
        ("--shard-tables own.py", "creates its own strategy"),
        ("--shares 3,1 own.py", "creates its own strategy"),
        ("--ps 1 --shares auto plain.py", "only to synchronous jobs"),
        ("--shares 3,0 plain.py", "an integer from 1"),
        ("--shares 0.5,0.5 plain.py", "an integer from 1"),
        ("--incremental plain.py", "needs --checkpoints"),
        ("--evaluator plain.py", "needs a script that creates its strategy"),
    ],
)
def test_an_invalid_command_starts_nothing(line, message, folder, capsys):
    with pytest.raises(SystemExit) as ended:
        train.main(line.split())
    assert ended.value.code == 2 and message in capsys.readouterr().err


def test_a_task_of_a_cluster_rejects_the_flags_of_the_launcher(folder, monkeypatch, capsys):
    monkeypatch.setenv("TF_CONFIG", "{}")
    with pytest.raises(SystemExit):
        train.main(["--workers", "2", "plain.py"])
    assert "--workers applies only to local tasks" in capsys.readouterr().err


def test_a_syntax_error_is_shown_as_python_shows_it(folder, capsys):
    (folder / "broken.py").write_text("x = (\n")
    assert train.main(["broken.py"]) == 1
    assert capsys.readouterr().err.startswith(f'  File "{folder / "broken.py"}", line 1\n')


@pytest.mark.parametrize(
    ("line", "has_gpus", "workers", "chief"),
    [
        ("plain.py", False, 2, False),
        ("plain.py", True, 1, False),
        ("own.py", False, 1, False),
        ("--workers 2 own.py", True, 1, False),
        ("--workers 2 plain.py", True, 2, False),
        ("--ps 1 plain.py", True, 2, True),
    ],
)
def test_the_default_tasks(line, has_gpus, workers, chief, folder, monkeypatch):
    monkeypatch.setattr(train.gpu_hardware, "expects_gpu", lambda: has_gpus)
    monkeypatch.setattr(run, "launch", lambda parser, arguments, *rest, **options: arguments)
    arguments = train.main(line.split())
    assert (arguments.workers, arguments.chief) == (workers, chief)


def test_a_generated_slurm_job_of_one_task_has_one_worker(folder, monkeypatch):
    monkeypatch.setenv("TFDIST_EXT_SLURM_JOBS", "worker=1")
    monkeypatch.setattr(run, "launch", lambda parser, arguments, *rest, **options: arguments)
    assert train.main(["plain.py"]).workers == 1
