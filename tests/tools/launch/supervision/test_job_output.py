"""What real training jobs print under `run`, under `train` and on their own."""

import json
import pathlib
import subprocess
import sys

import pytest

from tests.cluster.processes import environment_of_a_task
from tfdist_ext._src.cluster.host.ports import ReservedPorts

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]
full = pytest.mark.full

SCRIPT = pathlib.Path(__file__).with_name("failing_script.py")
# The launcher waits only briefly for the exit of the task that failed first, which can take longer on a slow machine.
PATIENT_LAUNCHER = """
import runpy
from tfdist_ext._src.tools.launch.supervision import exit_order, messages
exit_order.WAIT_SECONDS = messages.HOLD_SECONDS = 60
runpy.run_module("tfdist_ext", run_name="__main__")
"""
LAUNCHER = [sys.executable, "-c", PATIENT_LAUNCHER]
WITH_STRATEGY = f"""
import sys, tfdist_ext
sys.path.insert(0, {str(SCRIPT.parent)!r})
import failing_script
with tfdist_ext.strategy_from_environment().scope():
    failing_script.main()
"""
COMPARING = f"""
import sys, tfdist_ext
from tfdist_ext._src.tools.scripts import output, shared_warnings
sys.path.insert(0, {str(SCRIPT.parent)!r})
import failing_script
output.show_once(failing_script.task, failing_script.task == "worker:0")
strategy = tfdist_ext.strategy_from_environment()
shared_warnings.compare_warnings(strategy.process_group)
with strategy.scope():
    failing_script.main()
"""
MERGED = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}


@pytest.fixture
def explicit(tmp_path):
    (tmp_path / "explicit.py").write_text(WITH_STRATEGY)
    return [sys.executable, str(tmp_path / "explicit.py")]


@pytest.fixture
def launch(explicit):
    def launch(command, flags, *arguments, **variables):
        script = ["--", *explicit] if command == "run" else ["--seed", "1", str(SCRIPT)]
        words = [*LAUNCHER, command, *flags.split(), *script, *arguments]
        done = subprocess.run(words, env=environment_of_a_task() | variables, timeout=300, **MERGED)
        return done.returncode, done.stdout.decode()

    return launch


def without_launcher(command):
    """Returns the output of each of two workers."""
    reserved = ReservedPorts(2)
    cluster = {"worker": [f"127.0.0.1:{port}" for port in reserved.ports]}
    reserved.release()
    configs = [
        json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}}) for index in (0, 1)
    ]
    variables = {**environment_of_a_task(), "PYTHONHASHSEED": "1"}
    workers = [subprocess.Popen(command, env=variables | {"TF_CONFIG": text}, **MERGED) for text in configs]
    try:
        return [worker.communicate(timeout=300)[0].decode() for worker in workers]
    finally:
        for worker in workers:
            worker.kill()


def lines_of(output):
    return output.rstrip("\n").split("\n")


@pytest.mark.parametrize("command", ["run", pytest.param("train", marks=full)])
def test_progress_and_warnings_appear_once(launch, command):
    code, output = launch(command, "--workers 2", "warning", "worker:1")
    assert code == 0, output
    counts = [output.count(text) for text in ("Epoch 1/3", "early stopping", "UserWarning: everywhere")]
    assert counts == [1, 1, 1], output
    # Two epochs, `evaluate` and `predict`, and under `run` the states of a slow bar.
    assert len([line for line in lines_of(output) if "8/8" in line]) >= 4
    assert not [line for line in lines_of(output) if line.startswith("[worker:1]") and "/step" in line]
    assert output.count("finished") == (2 if command == "run" else 1)
    assert [line for line in lines_of(output) if "[worker:1]" in line and "only on worker:1" in line]


@full
@pytest.mark.parametrize("command", ["run", "train"])
@pytest.mark.parametrize("flags", ["--workers 2", "--workers 4"])
def test_a_killed_worker_gives_at_most_30_lines_and_is_named_last(launch, command, flags):
    code, output = launch(command, flags, "kill", "worker:1")
    lines = lines_of(output)
    assert (code, len(lines) <= 30, "PeerLostError" in output) == (137, True, False), output
    assert lines[-1].endswith("worker:1 was killed by SIGKILL")


@full
@pytest.mark.parametrize(
    ("command", "flags", "place", "who"),
    [
        ("run", "--workers 2", "step", "all"),
        ("train", "--workers 2", "input", "worker:1"),
        *(
            pytest.param(command, *case, marks=full)
            for command in ("run", "train")
            for case in [
                ("--workers 4", "callback", "all"),
                ("--workers 3", "step", "all"),
                ("--workers 3", "input", "worker:0"),
                ("--workers 3", "setup", "worker:2"),
                ("--chief --workers 2 --ps 1", "step", "all"),
            ]
        ),
    ],
)
def test_an_error_gives_at_most_30_lines_and_ends_with_its_message(
    launch, command, flags, place, who, monkeypatch
):
    if command == "run" and sys.version_info >= (3, 13):
        monkeypatch.delenv(
            "PRELOADED_PYTHON"
        )  # The frames of the tests' fork server would add up to 12 lines.
    code, output = launch(command, flags, place, who)
    lines = lines_of(output)
    # How often Keras redraws its progress bar depends on the speed of the machine, so the bar counts once.
    num_lines = len(lines) - len([line for line in lines if "/step" in line and "━" in line][1:])
    assert (code, num_lines <= 30, "the cause" in lines[-1]) == (1, True, True), output
    assert output.count("    model.fit(") == (place != "setup") and "tfdist_ext.errors" not in output


@full
@pytest.mark.parametrize("command", ["run", "train"])
def test_tensorflows_own_log_is_hidden_but_kept_in_the_log_files(launch, command, tmp_path, monkeypatch):
    monkeypatch.delenv("PRELOADED_PYTHON")
    code, output = launch(command, f"--log-dir {tmp_path}", "input", "worker:0", TF_CPP_MIN_LOG_LEVEL="1")
    assert (code, len(lines_of(output)) <= 30, ".cc:" in output) == (1, True, False), output
    assert "op_kernel.cc:" in (tmp_path / "worker-0.log").read_text()


@full
def test_a_worker_without_a_launcher_reports_a_lost_peer_once(explicit):
    survivor, _ = without_launcher([*explicit, "kill", "worker:1"])
    lines = lines_of(survivor[survivor.index("Epoch 1/3") :])
    assert len(lines) <= 30 and survivor.count("PeerLostError") == 1, survivor
    assert lines[-1].startswith("tfdist_ext.errors.PeerLostError: worker:0 ")


@pytest.mark.full
def test_workers_without_a_launcher_show_a_shared_warning_once(tmp_path):
    (tmp_path / "task.py").write_text(COMPARING)
    leader, other = without_launcher([sys.executable, str(tmp_path / "task.py"), "warning", "worker:1"])
    assert "UserWarning: everywhere" in leader and leader.endswith("finished\n"), leader
    first, source = lines_of(other)[-2:]
    assert first.startswith("[worker:1] ") and first.endswith("UserWarning: only on worker:1"), other
    assert source.startswith("[worker:1]   warnings.warn(") and "everywhere" not in other
