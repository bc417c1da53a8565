"""What `tfdist-ext manifest` prints is valid, and each of its tasks knows who it is."""

import os
import subprocess

import jsonschema
import kubernetes_validate
import pytest
import yaml

from tests.processes.engines import kubelet
from tests.processes.launch.arguments import ARGUMENTS
from tfdist_ext.cluster import from_slurm, from_tf_config
from tfdist_ext.launch import manifest
from tfdist_ext.parameter_server import elastic_setup
from tfdist_ext.synchronous.elastic import setup as synchronous_setup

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
    """Returns the environment of a pod, as Kubernetes expands it; without secrets."""
    expanded = {}
    for entry in container["env"]:
        source = entry.get("valueFrom", {})
        if "fieldRef" in source:
            expanded[entry["name"]] = kubelet.fields(index)[source["fieldRef"]["fieldPath"]]
        elif "value" in entry:
            expanded[entry["name"]] = kubelet.expand(entry["value"], expanded)
    return expanded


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
    assert gpus == {"chief": 0, "worker": 2, "ps": 0, "evaluator": 2}
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, "--chief", "--gpus", "2", *SCRIPT)))[3:]
    assert containers(jobs)["chief"]["resources"]["limits"] == {"nvidia.com/gpu": 2}


def test_only_pods_of_the_job_reach_it(printed):
    secret, _, policy, job, *_ = yaml.safe_load_all(printed(*KUBERNETES, *FULL, *SCRIPT))
    ours = policy["spec"]["podSelector"]["matchLabels"]
    assert policy["spec"]["ingress"] == [{"from": [{"podSelector": {"matchLabels": ours}}]}]
    assert ours.items() <= job["spec"]["template"]["metadata"]["labels"].items()
    assert len(secret["stringData"]["cluster-secret"]) >= 32


def test_each_job_has_a_secret_of_its_own(printed, monkeypatch):
    monkeypatch.delenv("TFDIST_EXT_CLUSTER_SECRET", raising=False)
    first, second = (next(yaml.safe_load_all(printed(*KUBERNETES, *SCRIPT))) for _ in range(2))
    assert first["stringData"] != second["stringData"]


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
        (["nomad", *SCRIPT], "invalid choice"),
    ],
)
def test_a_wrong_flag_is_named(capsys, argv, words):
    with pytest.raises(SystemExit) as ended:
        manifest.main(argv)
    assert ended.value.code == 2 and words in capsys.readouterr().err


# Says what the script has asked for, and ends as told.
FAKE_SRUN = """\
#!/bin/bash
printf '%s\\n' "$TFDIST_RESTART_COUNT $*" >> "$FAKE/asked"
code=$(head -n 1 "$FAKE/codes"); sed -i 1d "$FAKE/codes"
exit "${code:-0}"
"""
FAKE_SCONTROL = '#!/bin/bash\nprintf "%s\\n" "$*" >> "$FAKE/requeued"\n'


def attempts(script, folder, codes, **of_slurm):
    """Runs a batch script whose `srun` ends with these codes; returns its own, and what it asked for."""
    for name, text in (("srun", FAKE_SRUN), ("scontrol", FAKE_SCONTROL)):
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    (folder / "codes").write_text("".join(f"{code}\n" for code in codes))
    variables = {
        "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}",
        "FAKE": str(folder),
        "SLURM_JOB_ID": "7",
        **of_slurm,
    }
    ended = subprocess.run(["bash", "-c", script], env=variables, capture_output=True, text=True, check=False)
    requeued = folder / "requeued"
    asked = (folder / "asked").read_text().splitlines()
    return ended.returncode, asked, requeued.read_text() if requeued.exists() else ""


@pytest.mark.parametrize(
    ("codes", "expected", "num_attempts", "requeued"),
    [
        ([0], 0, 1, ""),
        ([137, 0], 0, 2, ""),
        ([1, 1, 1, 1], 1, 3, ""),
        # No restart mends a wrong command.
        ([127], 127, 1, ""),
        # Everybody has saved: Slurm starts the job again when there are nodes.
        ([143], 0, 1, "requeue 7\n"),
    ],
)
def test_slurm_starts_all_tasks_again_after_a_failure(
    printed, tmp_path, codes, expected, num_attempts, requeued
):
    script = printed("slurm", "--max-restarts", "2", *SCRIPT)
    code, asked, again = attempts(script, tmp_path, codes)
    assert (code, len(asked), again) == (expected, num_attempts, requeued)
    assert [line.split()[0] for line in asked] == [str(number) for number in range(num_attempts)]
    # The command is handed on as it was given.
    assert asked[0].endswith("python train.py --name a b")


def test_slurm_is_asked_for_what_the_flags_say(printed):
    script = printed("slurm", "--heterogeneous", *FULL, "--name", "run", "--grace-seconds", "60", *SCRIPT)
    servers, workers = (
        dict(
            line.removeprefix("#SBATCH --").partition("=")[::2]
            for line in component.splitlines()
            if line.startswith("#SBATCH")
        )
        for component in script.split("#SBATCH hetjob\n")
    )
    for options in (servers, workers):
        assert options["job-name"] == "run" and options["signal"] == "TERM@60" and "requeue" in options
        assert (options["cpus-per-task"], options["mem-per-cpu"]) == ("4", "2048M")
    assert (servers["ntasks"], servers.get("gpus-per-task")) == ("3", None)
    assert (workers["ntasks"], workers["gpus-per-task"]) == ("4", "2")


def test_a_slurm_job_fits_one_node_by_default_and_reports_its_idle_gpus(capsys):
    assert manifest.main(["slurm", *FULL, *SCRIPT]) == 0
    script, notes = capsys.readouterr()
    assert "het" not in script and "#SBATCH --ntasks=7\n" in script and "--gpus-per-task=2\n" in script
    assert "the 6 GPUs of the chief" in notes and "--heterogeneous" in notes


@pytest.mark.parametrize("flags", [["--ps", "1"], ["--gpus", "1"]])
def test_a_heterogeneous_job_needs_servers_and_gpus(capsys, flags):
    with pytest.raises(SystemExit, match="2"):
        manifest.main(["slurm", "--heterogeneous", *flags, *SCRIPT])
    assert "add --ps and --gpus" in capsys.readouterr().err


def test_slurms_tasks_are_those_of_the_flags(printed):
    script = printed("slurm", "--heterogeneous", *FULL, *SCRIPT)
    (listed,) = (
        line.partition("=")[2]
        for line in script.splitlines()
        if line.startswith("export TFDIST_EXT_SLURM_JOBS")
    )
    variables = {
        "SLURM_STEP_NODELIST": "n[1-7]", "SLURM_STEP_TASKS_PER_NODE": "1(x7)", "TFDIST_EXT_SLURM_JOBS": listed,
    }  # fmt: skip
    tasks = [str(from_slurm(environ={**variables, "SLURM_PROCID": str(rank)}).task) for rank in range(7)]
    # The component without GPUs comes first.
    jobs = ("chief", "ps", "worker", "evaluator")
    assert tasks == [f"{job}:{index}" for job in jobs for index in range(COUNTS[job])]
    assert f"SLURM_PROCID < {tasks.index('worker:0')} || SLURM_PROCID > {tasks.index('worker:2')} " in script


def test_one_secret_for_all_tasks_and_none_in_the_script(printed):
    script = printed("slurm", *SCRIPT)
    assert "TFDIST_EXT_CLUSTER_SECRET" in script
    told = subprocess.run(
        ["bash", "-c", script.split("\n\n", 2)[1] + '\necho "$TFDIST_EXT_CLUSTER_SECRET"'],
        capture_output=True, text=True, check=True, env={"PATH": os.environ["PATH"]},
    )  # fmt: skip
    assert len(told.stdout.strip()) == 64 and int(told.stdout, 16)
    assert told.stdout.strip() not in script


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


def output_of_task(script, folder, **of_slurm):
    """Runs a batch script with an `srun` that starts one task, and returns the output."""
    assert "\r" not in script
    srun = """srun() {
      local export=${SLURM_EXPORT_ENV:-ALL}
      while [[ $1 == --* ]]; do if [[ $1 == --export=* ]]; then export=${1#*=}; fi; shift; done
      if [[ $export != ALL ]]; then set -- -i "PATH=$PATH" "$@"; fi
      for word; do if [[ $word == : ]]; then return 2; fi; done
      env "$@"
    }
    """
    variables = {"PATH": os.environ["PATH"], "SLURM_JOB_ID": "7", "SLURM_PROCID": "1", **of_slurm}
    return subprocess.check_output(["bash", "-c", srun + script], env=variables, cwd=folder, timeout=60)


@pytest.mark.parametrize("flags", [[], ["--ps", "1"]])
@pytest.mark.parametrize("omitted", [":", None])
def test_slurm_passes_arguments_unchanged(printed, tmp_path, flags, omitted):
    arguments = [*(word for word in ARGUMENTS if word != omitted), os.fsdecode(b"\xff")]
    output = output_of_task(printed("slurm", *flags, "--", "printf", r"%s\0", *arguments), tmp_path)
    assert output.split(b"\0")[:-1] == list(map(os.fsencode, arguments))


def test_protected_traffic_is_rejected_without_parameter_servers(capsys):
    with pytest.raises(SystemExit):
        manifest.main(["slurm", "--protect-traffic", *SCRIPT])
    assert "add --ps" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "name", "expected"),
    [
        ([], "TFDIST_EXT_TRUSTED_NETWORK", ""),
        (["--trusted-network"], "TFDIST_EXT_TRUSTED_NETWORK", "1"),
        (["--ps", "1"], "TFDIST_EXT_PROTECT_TRAFFIC", ""),
        (["--ps", "1", "--protect-traffic"], "TFDIST_EXT_PROTECT_TRAFFIC", "1"),
    ],
)
def test_security_flags_reach_the_tasks(printed, tmp_path, flags, name, expected):
    for kind in ("job", "tfjob"):
        container = worker_container(printed(*KUBERNETES, "--kind", kind, *flags, *SCRIPT))
        assert values(container, 0).get(name, "") == expected
    script = printed("slurm", *flags, "--", "bash", "-c", f'printf %s "${name}"')
    assert output_of_task(script, tmp_path).decode() == expected


@pytest.mark.parametrize(
    ("flags", "note"),
    [
        ([], "Add --trusted-network"),
        (["--ps", "2", "--heterogeneous"], "component without GPUs"),
        (["--trusted-network"], ""),
    ],
)
def test_notes_about_gpus(capsys, flags, note):
    assert manifest.main(["slurm", "--gpus", "1", *flags, *SCRIPT]) == 0
    written = capsys.readouterr().err
    assert note in written and bool(written) == bool(note)


def test_srun_gets_the_cpus_and_does_not_bind_gpus(printed, tmp_path):
    _, (asked,), _ = attempts(printed("slurm", "--cpus", "4", "--gpus", "1", *SCRIPT), tmp_path, [0])
    assert {"--cpus-per-task=4", "--gpu-bind=none"} <= set(asked.split())


@pytest.mark.parametrize(("count", "expected"), [("19", (0, "requeue 7\n")), ("20", (143, ""))])
def test_slurm_limits_requeues(printed, tmp_path, count, expected):
    code, asked, requeued = attempts(printed("slurm", *SCRIPT), tmp_path, [143], SLURM_RESTART_COUNT=count)
    assert (code, requeued) == expected and len(asked) == 1


def test_a_tfjob_allows_every_restart_and_has_no_readiness_probe(printed):
    text = printed(*KUBERNETES, "--kind", "tfjob", "--workers", "2", "--max-restarts", "3", *SCRIPT)
    assert list(yaml.safe_load_all(text))[-1]["spec"]["runPolicy"]["backoffLimit"] == 2 * 3 + 1
    assert "readinessProbe" not in text


def test_parameter_server_jobs_get_a_completion_file(printed, tmp_path):
    name = "TFDIST_EXT_COMPLETION_FILE"
    jobs = list(yaml.safe_load_all(printed(*KUBERNETES, *FULL, *SCRIPT)))[3:]
    found = {values(container, 0)[name] for container in containers(jobs).values()}
    assert found == {"/checkpoints/.tfdist-ext/default.train/uid"}
    script = printed("slurm", "--ps", "1", "--", "bash", "-c", f'mkdir -p "${name}"; printf %s "${name}"')
    assert output_of_task(script, tmp_path).decode() == f"{tmp_path}/.tfdist-ext-7/0-0"
    assert not list(tmp_path.iterdir())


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


def test_slurms_tasks_get_their_variables_after_sbatch_export_none(printed, tmp_path):
    script = printed("slurm", "--ps", "1", "--", "printenv", "TFDIST_EXT_SLURM_JOBS")
    assert output_of_task(script, tmp_path, SLURM_EXPORT_ENV="NONE") == b"chief=1,worker=2,ps=1\n"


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
