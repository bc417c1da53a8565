"""What `tfdist-ext manifest` prints is valid, and each of its tasks knows who it is."""

import base64
import os

import jsonschema
import kubernetes_validate
import pytest
import yaml

from tests.tools.launch.arguments import ARGUMENTS
from tests.tools.launch.engines import kubelet
from tfdist_ext._src.parameter_server import elastic_setup
from tfdist_ext._src.synchronous.elastic import setup as synchronous_setup
from tfdist_ext._src.tools.launch.commands import manifest
from tfdist_ext.cluster import from_tf_config

pytestmark = pytest.mark.processes
SCRIPT = ["--", "python", "train.py", "--name", "a b"]
FULL = ["--workers", "3", "--ps", "2", "--evaluator", "--gpus", "2", "--memory", "8Gi", "--cpus", "4"]
KUBERNETES = ["kubernetes", "--image", "registry/train", "--volume", "claim:/checkpoints"]
COUNTS = {"chief": 1, "worker": 3, "ps": 2, "evaluator": 1}
# What the CRD of Kubeflow Training Operator 1.9 says of `kubeflow.org/v1` TFJob; a pod template is Kubernetes' own.
TFJOB = {
    "type": "object",
    "required": ["tfReplicaSpecs"],
    "additionalProperties": False,
    "properties": {
        "enableDynamicWorker": {"type": "boolean"},
        "successPolicy": {"enum": ["", "AllWorkers"]},
        "runPolicy": {
            "type": "object",
            "additionalProperties": False,
            "properties": {
                "activeDeadlineSeconds": {"type": "integer"},
                "backoffLimit": {"type": "integer"},
                "cleanPodPolicy": {"enum": ["All", "Running", "None"]},
                "managedBy": {"type": "string"},
                "schedulingPolicy": {"type": "object"},
                "suspend": {"type": "boolean"},
                "ttlSecondsAfterFinished": {"type": "integer"},
            },
        },
        "tfReplicaSpecs": {
            "type": "object",
            "propertyNames": {"enum": ["Chief", "Master", "Worker", "PS", "Evaluator"]},
            "additionalProperties": {
                "type": "object",
                "additionalProperties": False,
                "properties": {
                    "replicas": {"type": "integer"},
                    "restartPolicy": {"enum": ["Always", "OnFailure", "Never", "ExitCode"]},
                    "template": {"type": "object"},
                },
            },
        },
    },
}


@pytest.fixture
def printed(capsys):
    def call(*argv):
        assert manifest.main(argv) == 0
        return capsys.readouterr().out

    return call


def containers(jobs):
    """Returns the container of each Job, by the name of its kind of task."""
    return {
        job["metadata"]["labels"]["app.kubernetes.io/component"]: job["spec"]["template"]["spec"][
            "containers"
        ][0]
        for job in jobs
    }


def values(container, index):
    """Returns the environment of a pod, as Kubernetes expands it."""
    metadata = {
        "namespace": "default",
        "uid": "pod",
        "annotations": {"batch.kubernetes.io/job-completion-index": str(index)},
        "labels": {"batch.kubernetes.io/controller-uid": "uid"},
    }
    return kubelet.variables(container, metadata)


@pytest.mark.ci_cases("kind0-flags3", "kind1-flags0", "kind1-flags2", "kind1-flags3")
@pytest.mark.parametrize("flags", [[], FULL, ["--chief"], ["--workers", "1"]])
@pytest.mark.parametrize("kind", [[], ["--kind", "tfjob"]])
def test_kubernetes_accepts_every_object(printed, flags, kind):
    objects = list(yaml.safe_load_all(printed(*KUBERNETES, *kind, *flags, *SCRIPT)))
    plain = [one for one in objects if one["kind"] != "TFJob"]
    for one in plain:
        kubernetes_validate.validate(one, kubernetes_validate.latest_version(), strict=True)
    kinds = [one["kind"] for one in objects]
    assert kinds[:2] == ["Secret", "NetworkPolicy" if kind else "Service"]
    assert (kinds[2:] == ["TFJob"]) if kind else (set(kinds[3:]) == {"Job"})


@pytest.mark.full
def test_kubeflow_accepts_the_job(printed):
    *_, job = yaml.safe_load_all(printed(*KUBERNETES, "--kind", "tfjob", *FULL, *SCRIPT))
    jsonschema.validate(job["spec"], TFJOB)
    replicas = job["spec"]["tfReplicaSpecs"]
    assert {name: one["replicas"] for name, one in replicas.items()} == {
        "Chief": 1, "Worker": 3, "PS": 2, "Evaluator": 1,
    }  # fmt: skip
    for one in replicas.values():
        pod = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "pod"},
            "spec": one["template"]["spec"],
        }
        kubernetes_validate.validate(pod, kubernetes_validate.latest_version(), strict=True)
        # The operator gives TF_CONFIG to the container of this name, with the port of this name.
        (container,) = one["template"]["spec"]["containers"]
        assert container["name"] == "tensorflow"
        assert [port["name"] for port in container["ports"]] == ["tfjob-port"]
        assert "TF_CONFIG" not in {entry["name"] for entry in container["env"]}


def test_each_pod_knows_its_task_and_the_names_of_the_others(printed):
    objects = list(yaml.safe_load_all(printed(*KUBERNETES, "--name", "run", *FULL, *SCRIPT)))
    service, jobs = objects[1], objects[3:]
    assert {job["metadata"]["name"]: job["spec"]["completions"] for job in jobs} == {
        f"run-{name}": count for name, count in COUNTS.items()
    }
    for name, container in containers(jobs).items():
        assert container["command"] == SCRIPT[1:]
        for index in range(COUNTS[name]):
            cluster = from_tf_config(values(container, index)["TF_CONFIG"])
            assert str(cluster.task) == f"{name}:{index}"
            # A pod of an indexed Job is JOB-INDEX in the subdomain of the service.
            for task, address in cluster.members:
                if task.type != "evaluator":
                    assert address == f"run-{task.type}-{task.index}.{service['metadata']['name']}:2222"
    assert all(job["spec"]["template"]["spec"]["subdomain"] == "run" for job in jobs)


def test_only_those_who_serve_are_done_when_one_of_them_is(printed):
    """Workers that train end each by itself, and all of them have to."""
    for flags, serving in ((FULL, {"worker", "ps"}), (["--chief", "--workers", "3"], set())):
        jobs = list(yaml.safe_load_all(printed(*KUBERNETES, "--name", "run", *flags, *SCRIPT)))[3:]
        found = {job["metadata"]["name"] for job in jobs if "successPolicy" in job["spec"]}
        assert found == {f"run-{name}" for name in serving}


def test_gpus_are_for_those_who_train(printed):
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, *FULL, *SCRIPT)))[3:]
    gpus = {
        name: one["resources"]["requests"].get("nvidia.com/gpu", 0) for name, one in containers(jobs).items()
    }
    assert gpus == {"chief": 0, "worker": "2", "ps": 0, "evaluator": "2"}
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, "--chief", "--gpus", "2", *SCRIPT)))[3:]
    assert containers(jobs)["chief"]["resources"]["limits"] == {"nvidia.com/gpu": "2"}


def test_only_pods_of_the_job_reach_it(printed):
    secret, _, policy, job, *_ = yaml.safe_load_all(printed(*KUBERNETES, *FULL, *SCRIPT))
    ours = policy["spec"]["podSelector"]["matchLabels"]
    assert policy["spec"]["ingress"] == [{"from": [{"podSelector": {"matchLabels": ours}}]}]
    assert ours.items() <= job["spec"]["template"]["metadata"]["labels"].items()
    assert secret["immutable"] and len(base64.b64decode(secret["data"]["cluster-secret"])) == 64


@pytest.fixture
def secret(printed, monkeypatch):
    monkeypatch.delenv("TFDIST_EXT_CLUSTER_SECRET", raising=False)

    def call(*flags):
        data = next(yaml.safe_load_all(printed(*KUBERNETES, *flags, *SCRIPT)))["data"]
        return base64.b64decode(data["cluster-secret"]).decode()

    return call


@pytest.mark.parametrize("kind", ["job", "jobset", "tfjob"])
def test_jobs_of_one_name_have_different_secrets(secret, kind):
    assert secret("--kind", kind) != secret("--kind", kind)


def test_a_given_secret_is_used(secret, monkeypatch, capsys):
    monkeypatch.setenv("TFDIST_EXT_CLUSTER_SECRET", "sixteen characters")
    assert secret() == "sixteen characters"
    monkeypatch.setenv("TFDIST_EXT_CLUSTER_SECRET", "short")
    with pytest.raises(SystemExit, match="2"):
        secret()
    assert "at least 16 characters" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("argv", "words"),
    [
        ([*KUBERNETES], "there is no command"),
        ([*KUBERNETES, "--name", "My_run", *SCRIPT], "lowercase letters, digits and dashes"),
        ([*KUBERNETES, "--memory", "8GB", *SCRIPT], "for instance 8Gi"),
        ([*KUBERNETES, "--cpus", "0", *SCRIPT], "--cpus must be at least 1"),
        (["kubernetes", "--image", "i", "--volume", "claim", *SCRIPT], "like checkpoints:/checkpoints"),
        (["kubernetes", *SCRIPT], "--image"),
        ([*KUBERNETES, "--workers", "0", *SCRIPT], "worker"),
        (["slurm", "--image", "i", *SCRIPT], "--image"),
        (["slurm", "--max-requeues", "-1", *SCRIPT], "--max-requeues must be at least 0"),
        ([*KUBERNETES, *SCRIPT, os.fsdecode(b"\xff")], "valid UTF-8"),
        ([*KUBERNETES, "--ps", "1", "--queue", "team", *SCRIPT], "add --kind jobset"),
        (["nomad", *SCRIPT], "invalid choice"),
    ],
)
def test_a_wrong_flag_is_named(capsys, argv, words):
    with pytest.raises(SystemExit) as ended:
        manifest.main(argv)
    assert ended.value.code == 2 and words in capsys.readouterr().err


def worker_pod(text):
    spec = list(yaml.safe_load_all(text))[-1]["spec"]
    return spec.get("tfReplicaSpecs", {"Worker": spec})["Worker"]["template"]["spec"]


def worker_container(text):
    return worker_pod(text)["containers"][0]


@pytest.mark.parametrize("kind", ["job", "tfjob"])
def test_kubernetes_passes_arguments_unchanged(printed, kind):
    text = printed(*KUBERNETES, "--kind", kind, "--name", "y", "--", *ARGUMENTS)
    container = worker_container(text)
    assert [kubelet.expand(word, values(container, 0)) for word in container["command"]] == ARGUMENTS
    bare = {token.value for token in yaml.scan(text) if isinstance(token, yaml.ScalarToken) and token.plain}
    assert "command" in bare and not bare & set(ARGUMENTS)


@pytest.mark.parametrize(
    ("flags", "name", "expected"),
    [
        ([], "TFDIST_EXT_TRUSTED_NETWORK", ""),
        (["--trusted-network"], "TFDIST_EXT_TRUSTED_NETWORK", "1"),
        (["--ps", "1"], "TFDIST_EXT_PROTECT_TRAFFIC", "1"),
        (["--ps", "1", "--trusted-network"], "TFDIST_EXT_PROTECT_TRAFFIC", ""),
        (["--ps", "1", "--trusted-network", "--protect-traffic"], "TFDIST_EXT_PROTECT_TRAFFIC", "1"),
    ],
)
def test_security_flags_reach_the_tasks(printed, flags, name, expected):
    for kind in ("job", "tfjob"):
        container = worker_container(printed(*KUBERNETES, "--kind", kind, *flags, *SCRIPT))
        assert values(container, 0).get(name, "") == expected


def test_a_tfjob_allows_every_restart_and_has_no_readiness_probe(printed):
    text = printed(*KUBERNETES, "--kind", "tfjob", "--workers", "2", "--max-restarts", "3", *SCRIPT)
    assert list(yaml.safe_load_all(text))[-1]["spec"]["runPolicy"]["backoffLimit"] == 2 * 3 + 1
    assert "readinessProbe" not in text


def test_parameter_server_jobs_get_a_completion_file(printed):
    name = "TFDIST_EXT_COMPLETION_FILE"
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, *FULL, *SCRIPT)))[3:]
    found = {values(container, 0)[name] for container in containers(jobs).values()}
    assert found == {"/checkpoints/.tfdist-ext/default.train/uid"}


def test_elastic_pods_know_the_range_and_share_a_completion_file(printed):
    flags = ["--elastic", "2:3", "--workers", "4"]
    _, _, policy, job = yaml.safe_load_all(printed(*KUBERNETES, *flags, *SCRIPT))
    kubernetes_validate.validate(job, kubernetes_validate.latest_version(), strict=True)
    assert job["spec"]["completions"] == 4 and "successPolicy" not in job["spec"]
    variables = values(containers([job])["worker"], 3)
    assert variables["TFDIST_EXT_ELASTIC"] == "2:3"
    assert variables["TFDIST_EXT_COMPLETION_FILE"] == "/checkpoints/.tfdist-ext/default.train/uid"
    # Each generation of workers opens new ports.
    assert "ports" not in policy["spec"]["ingress"][0]


def test_an_elastic_job_without_a_volume_gets_a_note(capsys):
    assert manifest.main(["kubernetes", "--image", "any", "--elastic", "2:3", *SCRIPT]) == 0
    assert "Without --volume" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["slurm"], "unsupported on Slurm"),
        ([*KUBERNETES, "--kind", "tfjob"], "unsupported with --kind tfjob"),
        ([*KUBERNETES, "--chief"], "remove --chief"),
    ],
)
def test_unsupported_elastic_jobs_are_rejected(capsys, flags, message):
    with pytest.raises(SystemExit, match="2"):
        manifest.main([*flags, "--elastic", "2:3", *SCRIPT])
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "dispensable"),
    [
        (["--workers", "4"], [0]),
        (["--elastic", "2:5"], [3]),
        (FULL, [0, 2, 0, 0]),
        (["--ps", "1", "--elastic", "3:4"], [0, 1, 0]),
    ],
)
def test_restarts_are_counted_per_pod_and_a_job_fails_when_training_cannot_continue(
    printed, flags, dispensable
):
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, "--max-restarts", "5", *flags, *SCRIPT)))[3:]
    assert [job["spec"]["maxFailedIndexes"] for job in jobs] == dispensable
    for job in jobs:
        assert job["spec"]["backoffLimitPerIndex"] == 5 and "backoffLimit" not in job["spec"]


def test_elastic_workers_wait_longer_than_kubernetes_delays_a_pod(printed, monkeypatch):
    variables = values(worker_container(printed(*KUBERNETES, "--elastic", "2:3", *SCRIPT)), 0)
    for name in ("TFDIST_EXT_ELASTIC", "TFDIST_EXT_START_TIMEOUT_SECONDS"):
        monkeypatch.setenv(name, variables[name])
    # The Job controller's longest delay is 600 s.
    assert elastic_setup.resolve(None).timeout_seconds == 1800
    assert synchronous_setup.options_to_regroup(None, 3, {}).timeout_seconds == 1800


@pytest.mark.parametrize("kind", ["job", "tfjob"])
def test_pods_receive_sigterm_and_see_only_the_gpus_that_they_request(printed, kind):
    for gpus, visible in (("0", ""), ("1", None)):
        text = printed(*KUBERNETES, "--kind", kind, "--gpus", gpus, *SCRIPT)
        assert values(worker_container(text), 0).get("CUDA_VISIBLE_DEVICES") == visible
        assert worker_pod(text)["shareProcessNamespace"] is True


def actions(spec):
    """Returns the action of a Job for each listed exit code, and for a disruption."""
    found = {}
    for rule in spec["podFailurePolicy"]["rules"]:
        for key in rule.get("onExitCodes", {}).get("values", ["disruption"]):
            assert found.setdefault(key, rule["action"]) == rule["action"]
    return found


INVALID = dict.fromkeys([2, 126, 127], "FailJob")


@pytest.mark.parametrize(
    ("flags", "fail_without_peers"),
    [([], []), (["--evaluator"], []), (["--chief"], ["chief", "worker"]), (FULL, ["chief", "worker", "ps"])],
)
def test_plain_jobs_count_only_failures(printed, flags, fail_without_peers):
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, *flags, *SCRIPT)))[3:]
    for job, (name, container) in zip(jobs, containers(jobs).items(), strict=True):
        expected = INVALID | dict.fromkeys(["disruption", 82, 84, 143], "Ignore")
        assert actions(job["spec"]) == expected | ({83: "FailJob"} if name in fail_without_peers else {})
        assert values(container, 0).get("TFDIST_EXT_END_TOGETHER") == (None if name == "evaluator" else "1")


@pytest.mark.parametrize(
    ("flags", "deciding", "alone"),
    [
        ([], ["worker"], []),
        (["--chief", "--evaluator"], ["chief", "worker", "evaluator"], ["evaluator"]),
        (["--elastic", "2:3"], ["worker"], ["worker"]),
        (FULL, ["chief", "evaluator"], ["worker", "evaluator"]),
    ],
)
def test_a_jobset_restarts_only_for_the_cause(printed, flags, deciding, alone):
    *_, jobset = yaml.safe_load_all(printed(*KUBERNETES, "--kind", "jobset", *flags, *SCRIPT))
    spec = jobset["spec"]
    assert spec["successPolicy"]["targetReplicatedJobs"] == deciding
    assert spec["failurePolicy"]["maxRestarts"] == 3
    for replicated in spec["replicatedJobs"]:
        job, is_alone = (
            {"apiVersion": "batch/v1", "kind": "Job", **replicated["template"]},
            replicated["name"] in alone,
        )
        kubernetes_validate.validate(job, kubernetes_validate.latest_version(), strict=True)
        expected = INVALID | dict.fromkeys([81, 82, 84, 143], "Ignore")
        assert actions(job["spec"]) == expected | {"disruption": "Ignore" if is_alone else "FailJob"}
        assert job["spec"]["backoffLimitPerIndex"] == (3 if is_alone else 0)
        cluster = from_tf_config(values(job["spec"]["template"]["spec"]["containers"][0], 0)["TF_CONFIG"])
        assert cluster.jobs["worker"][1] == "train-worker-0-1.train:2222"


@pytest.mark.parametrize("kind", ["job", "jobset", "tfjob"])
def test_the_queue_labels_the_workload(printed, kind):
    text = printed(*KUBERNETES, "--kind", kind, "--queue", "team", *SCRIPT)
    assert list(yaml.safe_load_all(text))[-1]["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "team"
    assert text.count("queue-name") == 1


@pytest.mark.parametrize("queue", [[], ["--queue", "team"]])
@pytest.mark.parametrize("flags", [[], ["--ps", "1"], ["--workers", "2", "--elastic", "1:2"]])
def test_a_job_that_kueue_would_evict_gets_a_warning(capsys, flags, queue):
    assert manifest.main([*KUBERNETES, "--kind", "jobset", *flags, *queue, *SCRIPT]) == 0
    assert ("waitForPodsReady.recoveryTimeout" in capsys.readouterr().err) == bool(flags and queue)


@pytest.mark.parametrize(("flags", "policy"), [([], "AllWorkers"), (["--ps", "1"], None)])
def test_all_synchronous_workers_of_a_tfjob_decide(printed, flags, policy):
    *_, job = yaml.safe_load_all(printed(*KUBERNETES, "--kind", "tfjob", *flags, *SCRIPT))
    assert job["spec"].get("successPolicy") == policy
