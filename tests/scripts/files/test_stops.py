"""What cannot be repeated stops the job before any harm, with one error that names the line."""

import pytest

from tests.scripts import jobs
from tests.scripts.files import folders

pytestmark = pytest.mark.usefixtures("preloaded_python")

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
        sys.modules["tfdist_ext.scripts.files.versions"].MAX_COPIED_BYTES = 0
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
        sys.modules["tfdist_ext.scripts.turns"].NOTICE_SECONDS = 0.1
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
            sys.modules["tfdist_ext.scripts.turns"].NOTICE_SECONDS = 0.1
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


@pytest.mark.full
@pytest.mark.parametrize("name", ELASTIC)
def test_elastic_workers_do_not_repeat_a_destructive_step(name, tmp_path):
    body, expected = ELASTIC[name]
    run, files = run_on_data(tmp_path, "elastic", body, tail="")
    assert run.done.returncode == 1 and files in expected, run.done.stderr
    assert f"{run.line_of('# Here.')}, which can destroy data" in run.done.stderr
