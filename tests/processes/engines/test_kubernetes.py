"""The pods of `tfdist-ext manifest kubernetes` train, lose each other, and end as if they had not."""

import os
import signal
import time

import pytest

from examples.crash_and_resume import compare
from tests.processes.engines.kubelet import Kubelet, action_after
from tfdist_ext.launch import manifest

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]
# Two cores are enough for all pods together.
ONE_THREAD = {"TF_NUM_INTRAOP_THREADS": "1", "TF_CPP_MIN_LOG_LEVEL": "3"}


@pytest.fixture
def apply(capsys):
    """Prints a manifest and runs its pods."""

    def call(*flags, command):
        capsys.readouterr()
        assert manifest.main(["kubernetes", "--image", "any", *flags, "--", "python", "-m", *command]) == 0
        started_before = {name: os.environ[name] for name in ("PRELOADED_PYTHON", "PYTHONPATH")}
        return Kubelet(capsys.readouterr().out, **ONE_THREAD, **started_before)

    return call


def test_a_job_that_loses_a_node_in_mid_epoch_ends_with_the_same_bits(apply, tmp_path):
    (whole, _) = compare.results(2, str(tmp_path / "whole"))
    losses = tmp_path / "losses"
    command = [
        "examples.crash_and_resume.main",
        "--directory",
        str(tmp_path / "pods"),
        "--losses",
        str(losses),
    ]
    with apply("--workers", "2", command=command) as kubelet:
        first, second = kubelet.pods.values()
        first.wait_for("starting from step 0")
        second.wait_for("starting from step 0")
        assert first.is_ready() and second.is_ready()
        wait_for_step(losses, 70, first)
        second.disrupt(signal.SIGKILL)
        assert (second.wait()[0], second.codes[-1], first.wait()[-1]) == (137, 0, 0)
        # The first pod ended with an error that names whom it had lost, and that was no failure of training.
        assert len(first.codes) == 2 and "worker:1" in "\n".join(first.lines)
        for pod in (first, second):
            assert (
                "".join(f"{line} " for line in pod.lines if line.startswith(("weights", "each example")))
                == whole
            )


def wait_for_step(losses, step, pod):
    """Waits until the job has noted so many losses."""
    pod.wait_for("starting from")
    for _ in range(600):
        if losses.exists() and len(losses.read_text().splitlines()) >= step:
            return
        time.sleep(0.1)
    raise AssertionError(pod.last_lines())


def test_where_a_worker_of_parameter_servers_is_drained_the_job_saves_and_comes_back(apply, tmp_path):
    command = ["tests.processes.lab.job", str(tmp_path)]
    with apply("--workers", "2", "--ps", "1", command=command) as kubelet:
        chief, worker = kubelet.pods["train-chief-0"], kubelet.pods["train-worker-1"]
        chief.wait_for("at step")
        worker.disrupt(signal.SIGTERM)
        assert chief.wait() == [143, 0], "\n".join(chief.lines)
        assert "each row was applied 2.0 times" in chief.lines
        codes = {name: pod.wait() for name, pod in kubelet.pods.items()}
        # The Job of the workers is complete with the first that ends well: the other is removed, or has ended too.
        workers = [codes.pop("train-worker-0"), codes.pop("train-worker-1")]
        assert codes == {"train-chief-0": [143, 0], "train-ps-0": [143, 0]}
        assert [143, 0] in workers and all(one in ([143, 0], [143, 143]) for one in workers)


def test_a_worker_that_comes_back_when_all_is_done_is_removed(apply, tmp_path):
    """It has half an hour to wait for the chief; the other worker has ended well, and so says that nobody will come."""
    command = ["tests.processes.lab.job", str(tmp_path)]
    with apply("--workers", "2", "--ps", "1", command=command) as kubelet:
        chief, worker = kubelet.pods["train-chief-0"], kubelet.pods["train-worker-1"]
        chief.wait_for("at evaluation")
        worker.disrupt(signal.SIGKILL, before_return=lambda: chief.wait_for("each row was applied"))
        assert chief.wait() == [0], "\n".join(chief.lines)
        assert kubelet.pods["train-worker-0"].wait() == [0]
        # It is made again while the chief ends, or no more.
        assert worker.wait(timeout_seconds=30) in ([137], [137, 143]) and not worker.is_failed


def test_a_wrong_command_ends_the_job_and_a_saved_pod_is_no_failure(apply):
    with apply("--workers", "1", command=["no_such_module"]) as kubelet:
        (pod,) = kubelet.pods.values()
        # Python's own code for a module that is not there is 1, which may pass: four starts in all.
        assert pod.wait() == [1] * 4 and pod.is_failed
        assert action_after(pod._job, 127, False) == "FailJob"
        assert action_after(pod._job, 143, False) == action_after(pod._job, 1, True) == "Ignore"


def test_the_only_worker_exits_when_it_restarts_after_the_end_of_the_job(apply, tmp_path):
    (tmp_path / "short_job.py").write_text(
        "import pathlib, time, tfdist_ext\n"
        "tfdist_ext.ParameterServerStrategy()\n"
        "print('trained')\n"
        "while not pathlib.Path(__file__).with_name('end').exists(): time.sleep(0.05)\n"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", f"{os.environ['PYTHONPATH']}{os.pathsep}{tmp_path}")
        kubelet = apply("--workers", "1", "--ps", "1", "--volume", f"claim:{tmp_path}", command=["short_job"])
    with kubelet:
        chief, worker = kubelet.pods["train-chief-0"], kubelet.pods["train-worker-0"]
        chief.wait_for("trained")
        worker.disrupt(signal.SIGKILL, before_return=chief.wait)
        (tmp_path / "end").touch()
        assert chief.wait() == [0], chief.last_lines()
        assert worker.wait(timeout_seconds=60) == [137, 0]


def test_an_elastic_pod_restarts_alone_and_rejoins(apply, tmp_path):
    command = ["tests.processes.launch.elastic_program", str(tmp_path), "rejoin"]
    with apply("--elastic", "2:3", "--volume", f"claim:{tmp_path}", command=command) as kubelet:
        assert [pod.wait() for pod in kubelet.pods.values()] == [[137, 0], [0], [0]]
        kubelet.pods["train-worker-0"].wait_for('"counts": [3.0]')


def test_an_elastic_pod_that_returns_after_the_end_lets_the_job_complete(apply, tmp_path):
    command = ["tests.processes.launch.elastic_program", str(tmp_path), "none"]
    with apply("--elastic", "2:3", "--volume", f"claim:{tmp_path}", command=command) as kubelet:
        late, *others = kubelet.pods.values()
        late.disrupt(signal.SIGKILL, before_return=lambda: [pod.wait() for pod in others])
        assert [pod.wait() for pod in kubelet.pods.values()] == [[137, 0], [0], [0]]
        assert "counts" not in late.last_lines()
