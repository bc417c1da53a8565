"""The pods of `tfdist-ext manifest kubernetes` train under the real Job controller, and recover from lost peers."""

import re

import pytest

from examples.crash_and_resume import compare
from tests.docs import pages
from tests.tools.launch.engines import control_plane, test_train_command
from tests.tools.launch.engines.kubernetes_cluster import KubernetesCluster

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.kubernetes,
    pytest.mark.full,
    pytest.mark.usefixtures("preloaded_python"),
]
JOBSET = ["--kind", "jobset"]
SERVERS = ["--workers", "2", "--ps", "1"]
ELASTIC_PROGRAM = ["--", "python", "-m", "tests.tools.launch.supervision.elastic_program"]


@pytest.fixture(scope="module")
def cluster():
    if reason := control_plane.why_not():
        pytest.skip(reason)
    with KubernetesCluster() as started:
        yield started


@pytest.fixture
def job(cluster, preloaded_python):
    with cluster.namespace() as namespace:
        yield namespace


def test_a_job_that_loses_a_node_in_mid_epoch_ends_with_the_same_bits(job, tmp_path):
    (whole, _) = compare.results(2, str(tmp_path / "whole"))
    losses = tmp_path / "losses"
    options = ["--directory", str(tmp_path / "pods"), "--losses", str(losses)]
    job.apply("--workers", "2", "--", "python", "-m", "examples.crash_and_resume.main", *options)
    for task in ("worker:0", "worker:1"):
        job.wait_for("starting from step 0", task)
    assert job.pod("worker:0").is_ready()
    job.until(lambda: losses.exists() and len(losses.read_text().splitlines()) >= 70)
    job.pod("worker:1").lose()
    assert job.wait() == {"train-worker": "Complete"}
    first, _ = job.pods("worker:0")
    assert first.code == 84 and "worker:1" in first.output
    for task in ("worker:0", "worker:1"):
        lines = job.output(task).splitlines()
        assert "".join(f"{line} " for line in lines if line.startswith(("weights", "each example"))) == whole


def test_a_worker_that_is_still_pending_when_the_chief_finishes_is_removed(job, tmp_path):
    job.apply(*SERVERS, "--", "python", "-m", "tests.cluster.lab.job", str(tmp_path))
    job.wait_for("at evaluation", "chief:0")
    job.kubelet.can_schedule = lambda task: False
    job.pod("worker:1").lose()
    assert set(job.wait().values()) == {"Complete"}
    assert job.codes() == {"chief:0": [0], "ps:0": [0], "worker:0": [0], "worker:1": [137]}
    assert "each row was applied 2.0 times" in job.output("chief:0")


def test_the_replacement_of_a_lost_chief_resumes_training(job, tmp_path):
    job.apply(*SERVERS, "--max-restarts", "0", "--", "python", "-m", "tests.cluster.lab.job", str(tmp_path))
    job.wait_for("at evaluation", "chief:0")
    job.pod("chief:0").lose(silently=True)
    assert set(job.wait().values()) == {"Complete"}, job.describe()
    assert job.codes()["chief:0"] == [137, 0] and "each row was applied 2.0 times" in job.output("chief:0")


def test_the_only_worker_exits_when_it_restarts_after_the_end_of_the_job(job, tmp_path):
    program = (
        "import os, sys, time, tfdist_ext\n"
        "tfdist_ext.ParameterServerStrategy()\n"
        "print('trained')\n"
        "while not os.path.exists(sys.argv[1]): time.sleep(0.05)\n"
    )
    command = ["python", "-c", program, str(tmp_path / "end")]
    job.apply("--workers", "1", "--ps", "1", "--volume", f"claim:{tmp_path}", "--", *command)
    job.wait_for("trained", "chief:0")
    job.kubelet.can_schedule = lambda task: job.codes()["chief:0"] == [0]
    job.pod("worker:0").lose()
    (tmp_path / "end").touch()
    assert set(job.wait().values()) == {"Complete"}
    assert job.codes() == {"chief:0": [0], "ps:0": [0], "worker:0": [137, 0]}


def test_an_elastic_pod_restarts_alone_and_rejoins(job, tmp_path):
    job.apply("--elastic", "2:3", "--volume", f"claim:{tmp_path}", *ELASTIC_PROGRAM, str(tmp_path), "rejoin")
    assert job.wait() == {"train-worker": "Complete"}
    assert job.codes() == {"worker:0": [137, 0], "worker:1": [0], "worker:2": [0]}
    assert '"counts": [3.0]' in job.output("worker:0")


def test_an_elastic_pod_that_returns_after_the_end_lets_the_job_complete(job, tmp_path):
    job.kubelet.can_schedule = lambda task: task != "worker:0" or job.codes().get("worker:1") == [0]
    job.apply("--elastic", "2:3", "--volume", f"claim:{tmp_path}", *ELASTIC_PROGRAM, str(tmp_path), "none")
    assert job.wait() == {"train-worker": "Complete"}
    assert job.codes() == {"worker:0": [0], "worker:1": [0], "worker:2": [0]}
    assert "counts" not in job.output("worker:0")


@pytest.mark.parametrize(("code", "num_starts"), [(127, 1), (1, 2)])
def test_an_invalid_command_fails_the_job_at_once_and_a_crash_after_its_restarts(job, code, num_starts):
    job.apply("--workers", "1", "--max-restarts", "1", "--", "sh", "-c", f"exit {code}")
    assert job.wait() == {"train-worker": "Failed"}
    assert job.codes() == {"worker:0": [code] * num_starts}


@pytest.mark.parametrize(("flags", "num_tasks", "result"), test_train_command.JOBS)
def test_the_pods_train_one_model_with_an_unedited_script(job, tmp_path, flags, num_tasks, result):
    (tmp_path / "script.py").write_text(test_train_command.SCRIPT)
    command = ["tfdist-ext", "train", "--checkpoints", str(tmp_path / "run"), str(tmp_path / "script.py")]
    job.apply(*flags, "--max-restarts", "0", "--", *command)
    assert set(job.wait().values()) == {"Complete"}, job.describe()
    assert list(job.codes().values()) == [[0]] * num_tasks
    assert [line for line in job.output().splitlines() if line.startswith("result")] == [result]


def by_task(folder, **scripts):
    """Returns a command that runs a shell script for each type of task, with `$D` as a shared folder."""
    cases = "".join(f"""*'"type": "{name}"'*) {script};; """ for name, script in scripts.items())
    prelude = f'D={folder}; await() {{ until [ -e "$D/$1" ]; do sleep 0.1; done; }}'
    return ["--", "sh", "-c", f"{prelude}; case $TF_CONFIG in {cases}*) exec sleep 3600;; esac"]


def restarts(job):
    """Returns all restarts of the JobSet, and those that were counted."""
    status = job.get("jobsets")[0].get("status", {})
    return status.get("restarts", 0), status.get("restartsCountTowardsMax", 0)


def test_a_task_knows_its_uncounted_restarts(job):
    script = 'echo "free: $TFDIST_EXT_FREE_RESTARTS."; [ "$TFDIST_EXT_FREE_RESTARTS" = 1 ] || exit 84'
    job.apply("--workers", "1", "--max-restarts", "0", "--", "sh", "-c", script)
    assert job.wait() == {"train-worker": "Complete"}
    assert job.output() == "free: 0.\nfree: 1.\n"


def test_plain_jobs_fail_after_one_start_timeout_without_their_chief(job, tmp_path):
    template = tmp_path / "pod.yaml"
    template.write_text(
        "spec: {containers: [{name: main, env: [{name: TFDIST_EXT_START_TIMEOUT_SECONDS, value: '1'}]}]}"
    )
    serve = "exec python -c 'import tfdist_ext; tfdist_ext.ParameterServerStrategy()'"
    command = by_task(tmp_path, chief="exit 127", worker=serve, ps=serve)
    job.apply("--workers", "1", "--ps", "1", "--pod-template", str(template), *command)
    assert set(job.wait().values()) == {"Failed"}
    assert job.codes() == {"chief:0": [127], "ps:0": [83], "worker:0": [83]}


@pytest.mark.parametrize(("script", "codes"), [("exit 127", [127]), ("kill -9 $$", [137, 137])])
def test_a_jobset_ends_with_a_chief_that_fails_for_good(job, tmp_path, script, codes):
    job.apply(*JOBSET, *SERVERS, "--evaluator", "--max-restarts", "1", *by_task(tmp_path, chief=script))
    assert job.wait() == {"train": "Failed"}
    assert job.codes()["chief:0"] == codes


@pytest.mark.parametrize(("is_evicted", "expected"), [(False, (1, 1)), (True, (1, 0))])
def test_in_a_jobset_the_cause_decides_even_if_its_victims_exit_first(job, tmp_path, is_evicted, expected):
    first_attempt = '[ "$TFDIST_RESTART_COUNT" = 0 ] || exit 0'
    scripts = {
        "ps": f"{first_attempt}; await crash; exit 1",
        "chief": f"{first_attempt}; exit 84",
        "worker": f"{first_attempt}; exit 81",
    }
    job.apply(*JOBSET, "--workers", "1", "--ps", "1", "--max-restarts", "1", *by_task(tmp_path, **scripts))
    job.until(lambda: len(job.pods("chief:0")) == 2)
    if is_evicted:
        job.pod("ps:0").evict()
    else:
        (tmp_path / "crash").touch()
    assert job.wait() == {"train": "Complete"} and restarts(job) == expected


def test_a_jobset_succeeds_without_a_worker_that_has_no_restarts_left(job, tmp_path):
    scripts = {
        "worker": '[ "$TASK_INDEX" = 0 ] || exit 1; await trained; touch "$D/served"',
        "chief": "await trained",
        "ps": "await trained",
        "evaluator": 'await served; mkdir "$D/once" && exit 1; true',
    }
    job.apply(*JOBSET, *SERVERS, "--evaluator", "--max-restarts", "1", *by_task(tmp_path, **scripts))
    job.until(lambda: any(one["status"].get("failedIndexes") for one in job.get("jobs")))
    (tmp_path / "trained").touch()
    assert job.wait() == {"train": "Complete"} and restarts(job) == (0, 0)
    codes = job.codes()
    assert (codes["chief:0"], codes["worker:1"], codes["evaluator:0"]) == ([0], [1, 1], [1, 0])


@pytest.mark.parametrize("flags", [SERVERS, ["--elastic", "1:2"]])
def test_a_jobset_fails_when_no_worker_has_restarts_left(job, tmp_path, flags):
    job.apply(*JOBSET, *flags, "--max-restarts", "1", *by_task(tmp_path, worker="exit 1"))
    assert job.wait() == {"train": "Failed"} and restarts(job) == (0, 0)


def test_an_elastic_jobset_that_gave_up_a_worker_succeeds_and_trains_once(job, tmp_path):
    program = " ".join([*ELASTIC_PROGRAM[1:], str(tmp_path), "none"])
    command = by_task(tmp_path, worker=f'[ "$TASK_INDEX" = 0 ] && exit 1; await start; exec {program}')
    job.apply(*JOBSET, "--elastic", "2:3", "--max-restarts", "0", "--volume", f"claim:{tmp_path}", *command)
    job.until(lambda: any(one["status"].get("failedIndexes") for one in job.get("jobs")))
    (tmp_path / "start").touch()
    assert job.wait() == {"train": "Complete"} and restarts(job)[1] == 0
    assert [job.output(task).count('"counts": [3.0]') for task in ("worker:1", "worker:2")] == [1, 1]


def test_an_elastic_jobset_does_not_wait_for_a_pending_worker(job, tmp_path):
    job.kubelet.can_schedule = lambda task: task != "worker:0"
    job.apply(*JOBSET, "--elastic", "2:3", *ELASTIC_PROGRAM, str(tmp_path), "none")
    assert job.wait() == {"train": "Complete"}
    # The first success completes the Job, which may stop the other worker while it exits.
    assert sorted(job.codes().values()) in ([[0], [0]], [[0], [143]])
    assert '"counts": [3.0]' in job.output()


def test_a_jobset_that_its_queue_suspends_keeps_its_restarts(job, tmp_path):
    job.apply(*JOBSET, *SERVERS, "--max-restarts", "0", *by_task(tmp_path, chief="await end"))
    job.until(lambda: len(job.pods()) == 4)
    job.kubectl("patch", "jobset", "train", "--type=merge", '--patch={"spec": {"suspend": true}}')
    job.until(lambda: not job.get("pods"))
    job.kubectl("patch", "jobset", "train", "--type=merge", '--patch={"spec": {"suspend": false}}')
    job.until(lambda: len(job.pods()) == 8)
    (tmp_path / "end").touch()
    assert job.wait() == {"train": "Complete"} and restarts(job)[1] == 0


@pytest.mark.parametrize("options", [[], ["--server-side"]])
@pytest.mark.parametrize("kind", ["job", "jobset"])
def test_applying_twice_changes_nothing(job, kind, options):
    arguments = [
        "--kind",
        kind,
        *SERVERS,
        "--evaluator",
        "--gpus",
        "1",
        "--memory",
        "1Gi",
        "--",
        "sleep",
        "3600",
    ]

    def apply(text, **more):
        return job.kubectl("apply", "--validate=strict", *options, "-f", "-", text=text, **more)

    def state():
        """Controllers change the status, and with it the resource version, of all but the Secret."""
        found = [*job.get("jobs"), *job.get("jobsets")]
        return job.get("secrets"), [(one["metadata"]["generation"], one["spec"]) for one in found]

    saved = job.manifest(*arguments)
    assert not apply(saved).stderr
    job.until(lambda: len(job.pods()) == 5)
    before = state()
    again = apply(saved)
    assert state() == before and "configured" not in again.stdout, again.stdout
    # A new manifest has another secret, which must not reach the running job.
    assert "field is immutable" in apply(job.manifest(*arguments), check=False).stderr and state() == before


def test_the_commands_of_the_guide(cluster, job, tmp_path):
    """They run in a restricted namespace, which gets a quota of CPU limits before the template is used."""
    path = pages.ROOT / "docs/guides/clusters/kubernetes.md"
    (tmp_path / "pod.yaml").write_text(pages.read(path).files["pod.yaml"])
    job.kubelet.can_schedule = lambda task: False
    job.kubectl("create", "serviceaccount", "trainer")
    cluster.api("/api/v1/nodes", "POST", {"metadata": {"name": "node-1"}})

    def run(command):
        script = f'kubectl() {{ command kubectl --namespace {job.name} "$@"; }}; cd {tmp_path}; {command}'
        done = cluster.run("bash", "-o", "pipefail", "-c", script)
        assert (done.returncode, done.stderr) == (0, "")
        return done.stdout

    apply, get, delete, with_template, taint = re.findall(r"(?m)^(?:.* \| )?kubectl .*$", path.read_text())
    run(apply)
    job.until(lambda: len(job.get("pods")) == 7)
    assert run(get).count("Pending") == 7
    run(delete)
    job.until(lambda: not any(map(job.get, ["jobsets", "pods", "secrets", "services"])))
    job.kubectl("create", "quota", "cpus", "--hard=limits.cpu=100")
    run(with_template)
    job.until(lambda: len(job.get("pods")) == 4)
    assert sum("nodeSelector" in pod["spec"] for pod in job.get("pods")) == 2
    assert "tainted" in run(taint)
