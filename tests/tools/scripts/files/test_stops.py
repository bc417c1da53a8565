"""What cannot be repeated stops the job before any harm, with one error that names the line."""

import contextlib
import os
import sqlite3

import pytest

from tests.tools.scripts import jobs
from tests.tools.scripts.files import folders
from tfdist_ext._src.tools.scripts.files.elastic_guard import ElasticGuard
from tfdist_ext._src.tools.scripts.files.view import UnrepeatableError

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

# Each step doubles the content of `data`.
STEPS = {
    "native rewrite": """
        with contextlib.suppress(Exception):
            text = open("data").read()  # Here.
            tf.raw_ops.WriteFile(filename="data", contents=2 * text)
        """,
    "raw file": """
        import io
        io.FileIO("data", "a").write(b"1")  # Here.
        """,
    "spawn": """
        os.waitpid(os.posix_spawn("/bin/sh", ["sh", "-c", "printf 1 >> data"], {}), 0)  # Here.
        """,
    "command of one worker": """
        append("data", "1")
        RANK and os.system("rm data")  # Here.
        """,
    "no room for the old content": """
        sys.modules["tfdist_ext._src.tools.scripts.files.versions"].MAX_COPIED_BYTES = 0
        Path("data").write_text(2 * Path("data").read_text())  # Here.
        """,
    "native reader": """
        text = tf.raw_ops.ReadFile(filename="data").numpy()
        append("data", "1")
        assert text == b"1"  # Here.
        """,
}


def run_on_data(folder, launcher, body, **options):
    (folder / "work").mkdir()
    (folder / "work/data").write_text("1")
    run = folders.Run(folder, launcher, body, **options)
    return run, {path.name: path.read_text() for path in run.work.iterdir()}


@pytest.mark.full
@pytest.mark.parametrize("launcher", ["two workers", "three workers", "data parallel"])
@pytest.mark.parametrize("name", STEPS)
def test_a_step_that_cannot_be_repeated(name, launcher, tmp_path):
    run, files = run_on_data(tmp_path, launcher, STEPS[name], tail="fit()\nos.remove('data')")
    assert (run.done.returncode, files) == (1, {"data": "11"}), run.done.stderr
    # `tfdist-ext run` repeats the last lines of the failed task.
    messages = [line for line in run.done.stderr.splitlines() if "leader_first" in line]
    assert len(messages) == 1 or launcher == "data parallel", run.done.stderr
    assert run.line_of("# Here.") in messages[0]


@pytest.mark.full
def test_a_database_that_is_too_large_to_copy_is_changed_once(tmp_path):
    body = """
        import sqlite3
        sys.modules["tfdist_ext._src.tools.scripts.files.libraries"].MAX_COPIED_DATABASE_BYTES = 0
        print(sqlite3.connect("db").execute("select * from t").fetchall())
        fit()
        sqlite3.connect("db").executescript("insert into t values (1)")  # Here.
        fit()
        """
    (tmp_path / "work").mkdir()
    with contextlib.closing(sqlite3.connect(tmp_path / "work/db")) as database:
        database.execute("create table t (a)")
    run = folders.Run(tmp_path, "two workers", body, tail="")
    assert run.done.returncode == 1 and f"{run.line_of('# Here.')} without an error" in run.done.stderr
    with contextlib.closing(sqlite3.connect(run.work / "db")) as database:
        assert database.execute("select * from t").fetchall() == [(1,)]


BY_RANK = """
    fit()
    os.makedirs(f"out/{RANK}", exist_ok=True)
    append(f"out/{RANK}/a", str(RANK))
    if os.path.exists(name := f"part-{RANK + 1:02}-of-03"):
        os.remove(name)
    append(name, str(RANK))
    fit(on_epoch_end=lambda *_: append(f"log-{RANK}", str(RANK)))
    Path("merged").write_text("".join(map(read, sorted(glob.glob("part-*")))))
    model.save(f"model-{RANK}.keras")
    Path(f"done-{RANK}").touch()
    Path("abc"[RANK]).write_text(str(RANK))
    """


@pytest.mark.full
def test_the_files_of_each_rank_are_kept(tmp_path):
    for count in (1, 2):
        run = folders.Run(tmp_path, "three workers", BY_RANK, tail="")
        jobs.succeeded(run.done)
        expected = {"merged": "012"}
        for rank in range(3):
            expected |= dict.fromkeys([f"out/{rank}/a", f"log-{rank}"], count * str(rank))
            expected[f"done-{rank}"] = ""
            expected |= dict.fromkeys([f"part-0{rank + 1}-of-03", "abc"[rank]], str(rank))
            (run.work / f"model-{rank}.keras").unlink()
        files = (path for path in run.work.rglob("*") if path.is_file())
        assert {str(path.relative_to(run.work)): path.read_text() for path in files} == expected


@pytest.mark.full
@pytest.mark.parametrize(
    "body",
    [
        "fit(on_train_batch_end=lambda batch, logs: Path(f'log-{RANK}').write_text('1'))  # Here.",
        "os.mkdir(run := f'12-00-0{RANK}'); append(f'{run}/part-{RANK}', '1')  # Here.",
    ],
    ids=["batch", "time"],
)
def test_a_file_of_a_rank_that_cannot_be_kept_is_an_error(body, tmp_path):
    run = folders.Run(tmp_path, "two workers", body, tail="")
    assert run.done.returncode == 1, run.done.stderr
    assert f"{run.line_of('# Here.')}, and that file would be lost" in run.done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    "step",
    ["np.savetxt('out', x[RANK::2])", "open('out', 'a').write(f'{x[RANK::2]}')"],
    ids=["write", "append"],
)
def test_other_content_under_one_name_is_an_error(step, tmp_path):
    run = folders.Run(tmp_path, "two workers", f"fit()\n{step}  # Here.", tail="")
    assert run.done.returncode == 1, run.done.stderr
    assert f"{run.line_of('# Here.')}, which would be lost" in run.done.stderr


ARCHIVES = """
    import gzip, tarfile, zipfile
    fit()
    with gzip.GzipFile("a.gz", "wb", mtime=RANK) as file:
        file.write(b"text")
    with zipfile.ZipFile("a.zip", "w") as archive:
        archive.writestr(zipfile.ZipInfo("a", (2000 + RANK, 1, 1, 0, 0, 0)), "text")
    with tarfile.open("a.tar.gz", "w:gz") as archive:  # Here.
        member = tarfile.TarInfo({name})
        member.mtime = RANK
        archive.addfile(member)
    """


@pytest.mark.full
@pytest.mark.parametrize(("name", "code"), [("'a'", 0), ("str(RANK)", 1)], ids=["times", "members"])
def test_archives_may_differ_only_in_their_times(name, code, tmp_path):
    run = folders.Run(tmp_path, "two workers", ARCHIVES.format(name=name), tail="")
    assert run.done.returncode == code, run.done.stderr
    assert (f"{run.line_of('# Here.')}, which would be lost" in run.done.stderr) == bool(code)


@pytest.mark.full
def test_a_script_that_does_not_read_its_rank_may_write_what_differs(tmp_path):
    source = "import keras, os\nopen('process', 'w').write(str(os.getpid()))\nkeras.Variable(0.0)"
    jobs.succeeded(jobs.train(tmp_path, "--workers", "2", jobs.write(tmp_path, source)))
    assert (tmp_path / "process").read_text().isdigit()


@pytest.mark.full
def test_a_native_write_that_cannot_be_undone_is_an_error(tmp_path):
    body = """
        tf.raw_ops.WriteFile(filename="data", contents=f"{os.getpid()}")
        os.rename("data", "moved")  # Here.
        fit()
        """
    run = folders.Run(tmp_path, "two workers", body, tail="")
    assert run.done.returncode == 1, run.done.stderr
    assert f"{run.line_of('# Here.')}. If native code" in run.done.stderr


@pytest.mark.full
def test_the_remedy(tmp_path):
    body = """
        with leader_first():
            if (text := read("data")) == "1":
                tf.raw_ops.WriteFile(filename="data", contents=2 * text)
            append("ranks", str(RANK))
        fit()
        """
    run, files = run_on_data(tmp_path, "two workers", body)
    assert (run.done.returncode, files) == (0, {"data": "11", "ranks": "01"}), run.done.stderr


@pytest.mark.full
@pytest.mark.parametrize("launcher", ["two workers", "one worker", "servers"])
def test_training_in_a_forked_child_is_an_error(launcher, tmp_path):
    body = """
        import multiprocessing
        def create(_):
            keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)]).predict(x)
        def train(_):
            fit()
        for function in (create, train):
            with multiprocessing.get_context("fork").Pool(1) as pool:
                try:
                    pool.map_async(function, [0]).get(120)
                except RuntimeError as error:
                    print(error)
        fit()
        """
    done = jobs.succeeded(folders.Run(tmp_path, launcher, body).done)
    assert done.stdout.count("A forked child process cannot create or run") == 2


@pytest.mark.full
def test_a_callback_that_communicates_on_one_worker_is_a_mismatch(tmp_path):
    run = folders.Run(
        tmp_path, "two workers", "fit(epochs=2, on_epoch_end=lambda *_: RANK or tf.Variable(0.0))"
    )
    assert run.done.returncode == 1 and "MismatchError" in run.done.stderr, run.done.stderr


def test_a_waiting_worker_says_for_whom(tmp_path):
    body = """
        import absl.logging, time
        absl.logging.get_absl_logger().addFilter(
            lambda record: "has waited" not in record.msg or not tf.raw_ops.WriteFile(filename=f"{RANK}", contents="")
        )
        sys.modules["tfdist_ext._src.tools.scripts.turns"].NOTICE_SECONDS = 0.1
        with leader_first():
            os.system("rm -f 0 1")
        while not len(tf.io.matching_files(f"{1 - RANK}")):
            time.sleep(0.05)
        model.predict(x)  # Here.
        """
    run = folders.Run(tmp_path, "two workers", body, tail="")
    errors = jobs.succeeded(run.done).stderr
    assert "s for worker:0, which runs the script after" in errors
    assert f"s for worker:1, which repeats the script up to {tmp_path}/{run.line_of('# Here.')}" in errors


@pytest.mark.full
def test_the_leader_reports_a_worker_that_is_stuck_in_a_callback(tmp_path):
    body = """
        import absl.logging, time
        absl.logging.get_absl_logger().addFilter(
            lambda record: "times out" not in record.getMessage()
            or not tf.raw_ops.WriteFile(filename="logged", contents="")
        )
        def block(*_):
            sys.modules["tfdist_ext._src.tools.scripts.turns"].NOTICE_SECONDS = 0.1
            while RANK and not len(tf.io.matching_files("logged")):
                time.sleep(0.05)
        fit(on_epoch_end=block)
        """
    errors = jobs.succeeded(folders.Run(tmp_path, "two workers", body, tail="").done).stderr
    assert "worker:0 has waited 0 s for worker:1, and times out after 86400 s." in errors


ELASTIC = {
    "rewrite": ("Path('data').write_text(2 * read('data'))  # Here.\nfit()", [{"data": "11"}]),
    "backup": (
        "Path('old').unlink(missing_ok=True)  # Here.\nos.rename('data', 'old')\nPath('data').write_text('2')\nfit()",
        [{"old": "1", "data": "2"}],
    ),
    # The leader may be stopped before its own step.
    "replace": (
        "fit()\nPath('old').unlink(missing_ok=True)  # Here.\nos.rename('data', 'old')\nfit()",
        [{"old": "1"}, {"data": "1"}],
    ),
}
APPENDS = {
    "before": "open('data', 'a').write('2')  # Here.\nfit()",
    "after": "fit()\nopen('data', 'a').write('2')  # Here.\nfit()",
    "command": "fit()\nos.system('printf 2 >> data')  # Here.\nfit()",
}


@pytest.mark.full
@pytest.mark.parametrize("name", APPENDS)
def test_elastic_workers_do_not_repeat_an_append(name, tmp_path):
    run, files = run_on_data(tmp_path, "elastic", APPENDS[name], tail="")
    # The leader may be stopped before its own step.
    assert run.done.returncode == 1 and files["data"] in ("1", "12"), run.done.stderr
    assert f"{run.line_of('# Here.')}, which repeats its lines" in run.done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    "condition", ["True", "tf.distribute.get_strategy().is_leader"], ids=["all", "leader"]
)
def test_elastic_workers_read_a_database_that_only_the_leader_changes(condition, tmp_path):
    body = f"""
        import sqlite3
        sqlite3.connect(":memory:").executescript("create table t (a); insert into t values (1)")
        database = sqlite3.connect("db")
        database.execute("create table if not exists t (a)").execute("select * from t").fetchall()
        fit()
        if {condition}:
            database.executescript("insert into t values (1)")  # Here.
        fit()
        """
    run = folders.Run(tmp_path, "elastic", body, tail="")
    with contextlib.closing(sqlite3.connect(run.work / "db")) as database:
        rows = database.execute("select * from t").fetchall()
    if condition == "True":
        # The leader may be stopped before its own step.
        assert run.done.returncode == 1 and rows in ([], [(1,)]), run.done.stderr
        assert f"{run.line_of('# Here.')}. Guard that code" in run.done.stderr
    else:
        assert (run.done.returncode, rows) == (0, [(1,)]), run.done.stderr


@pytest.mark.parametrize("is_stale", [False, True])
def test_a_worker_without_the_trained_weights_overwrites_no_file(is_stale, tmp_path):
    guard, path = ElasticGuard(lambda: False, 0, 77, lambda: is_stale), tmp_path / "predictions"
    guard.end_preparation()
    path.write_text("trained")
    with (
        pytest.raises(UnrepeatableError, match="lacks the trained") if is_stale else contextlib.nullcontext()
    ):
        guard.audit("open", (str(path), "w", os.O_WRONLY | os.O_CREAT | os.O_TRUNC))


@pytest.mark.full
def test_elastic_workers_can_log_and_append_to_their_own_files(tmp_path):
    body = """
        import logging
        logging.FileHandler("log").close()
        fit(keras.callbacks.CSVLogger("epochs", append=True))
        append(f"own-{RANK}", "1")
        if tf.distribute.get_strategy().is_leader:
            append("data", "2")
        """
    run, files = run_on_data(tmp_path, "elastic", body, tail="")
    jobs.succeeded(run.done)
    assert len(files.pop("epochs").splitlines()) == 2
    assert files == {"data": "12", "log": "", "own-0": "1", "own-1": "1"}


@pytest.mark.full
@pytest.mark.parametrize("name", ELASTIC)
def test_elastic_workers_do_not_repeat_a_destructive_step(name, tmp_path):
    body, expected = ELASTIC[name]
    run, files = run_on_data(tmp_path, "elastic", body, tail="")
    assert run.done.returncode == 1 and files in expected, run.done.stderr
    assert f"{run.line_of('# Here.')}, which can destroy data" in run.done.stderr
