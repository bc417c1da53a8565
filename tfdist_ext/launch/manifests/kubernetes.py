"""What makes a training job of plain Kubernetes?

An indexed Job for each kind of task, and one headless Service that gives every pod the name `JOB-INDEX.SERVICE`.
TF_CONFIG is the same text for all pods of a Job: Kubernetes puts the number in.
"""

from __future__ import annotations

import dataclasses
import json
from typing import Any

from tfdist_ext.cluster import environment as environment_lib
from tfdist_ext.cluster import gpus as gpus_lib
from tfdist_ext.cluster.completion import COMPLETION_FILE
from tfdist_ext.launch.manifests.request import Request

PORT = 2222
_CONTAINER = "main"
_SECRET_KEY = "cluster-secret"
_LABEL = "app.kubernetes.io/instance"
_INDEX = "TASK_INDEX"
_INDEX_FIELD = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
_JOB_UID_FIELD = "metadata.labels['batch.kubernetes.io/controller-uid']"
# Images are pulled and nodes are added meanwhile, and pods that failed come back at different times.
_START_SECONDS = 1800
# A wrong use of the command, one that cannot be run, one that is not there: no restart mends that.
_WRONG_COMMAND = [2, 126, 127]
_SAVED_ON_SIGTERM = 143


@dataclasses.dataclass(frozen=True, kw_only=True)
class Pods:
    """What the pods need besides the job.

    Attributes:
        image: Container image, with the script and this package in it.
        volume: `"CLAIM:/path"`: a PersistentVolumeClaim that all pods may write to, and where they see it; or None.
        secret: The cluster secret.
    """

    image: str
    volume: str | None = None
    secret: str = ""

    def __post_init__(self) -> None:
        claim, _, path = (self.volume or "claim:/path").partition(":")
        if not claim or not path.startswith("/"):
            raise ValueError(
                f"--volume {self.volume!r} must be like checkpoints:/checkpoints, a claim and a path"
            )


def objects(request: Request, pods: Pods) -> list[dict[str, Any]]:
    """Returns the objects to apply.

    Args:
        request: The job.
        pods: What its pods need.

    Returns:
        Plain data: Secret, Service, NetworkPolicy, and a Job for each kind of task.
    """
    ours = {_LABEL: request.name}
    about = {"name": request.name, "labels": ours}
    return [
        {
            "apiVersion": "v1", "kind": "Secret", "metadata": about, "type": "Opaque",
            "stringData": {_SECRET_KEY: pods.secret},
        },
        {
            "apiVersion": "v1", "kind": "Service", "metadata": about,
            # Tasks look for each other before any of them is ready.
            "spec": {
                "clusterIP": "None", "publishNotReadyAddresses": True, "selector": ours,
                "ports": [{"name": "cluster", "port": PORT}],
            },
        },
        {
            # TensorFlow's servers ask nobody who he is.
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": about,
            "spec": {
                "podSelector": {"matchLabels": ours}, "policyTypes": ["Ingress"],
                "ingress": [{"from": [{"podSelector": {"matchLabels": ours}}]}],
            },
        },
        *(_job(request, pods, job, count) for job, count in request.counts.items()),
    ]  # fmt: skip


def _job(request: Request, pods: Pods, job: str, count: int) -> dict[str, Any]:
    labels = {_LABEL: request.name, "app.kubernetes.io/component": job}
    pod = pod_spec(request, pods, job)
    pod |= {"restartPolicy": "Never", "subdomain": request.name}
    pod["containers"][0]["env"][:0] = [
        _from_field(_INDEX, _INDEX_FIELD),
        {"name": environment_lib.TF_CONFIG, "value": _tf_config(request, job)},
    ]
    if request.elastic is not None:
        pod["containers"][0]["env"].append({"name": environment_lib.ELASTIC, "value": str(request.elastic)})
    # Elastic workers have no success policy, which would stop the leader while it still exports the model.
    restarts_alone = "ps" in request.counts or (request.elastic is not None and job == "worker")
    if restarts_alone and pods.volume is not None:
        directory = f"{_literal(pods.volume.partition(':')[2])}/.tfdist-ext/$(JOB_NAMESPACE).{request.name}"
        pod["containers"][0]["env"] += [
            _from_field("JOB_NAMESPACE", "metadata.namespace"),
            _from_field("JOB_UID", _JOB_UID_FIELD),
            {"name": COMPLETION_FILE, "value": f"{directory}/$(JOB_UID)"},
        ]
    # These serve until the chief ends well. A pod that comes back only then would wait for it in vain.
    serves = "ps" in request.counts and job in ("worker", "ps")
    return {
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": f"{request.name}-{job}", "labels": labels},
        "spec": {
            "completionMode": "Indexed", "completions": count, "parallelism": count,
            **({"successPolicy": {"rules": [{"succeededCount": 1}]}} if serves else {}),
            # Under the Job-wide `backoffLimit`, every pod that ends, even an ignored one, doubles the delay of all.
            "backoffLimitPerIndex": request.max_restarts,
            "maxFailedIndexes": count - _num_required(request, job, count),
            "podFailurePolicy": {
                "rules": [
                    {"action": "FailJob", "onExitCodes": _exit_codes(_WRONG_COMMAND)},
                    # Preempted, or its node drained: that is no failure of the job.
                    {"action": "Ignore", "onExitCodes": _exit_codes([_SAVED_ON_SIGTERM])},
                    {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
                ]
            },
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }  # fmt: skip


def _num_required(request: Request, job: str, count: int) -> int:
    """Returns the number of a Job's pods without which training cannot continue."""
    if job != "worker":
        return count
    if request.elastic is not None:
        return request.elastic.min_workers
    return 1 if "ps" in request.counts else count


def _from_field(name: str, field: str) -> dict[str, Any]:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": field}}}


def _literal(value: str) -> str:
    """Escapes an argument or a variable's value, in which the kubelet expands `$(NAME)` and reduces `$$` to `$`."""
    return value.replace("$", "$$")


def _exit_codes(codes: list[int]) -> dict[str, Any]:
    return {"containerName": _CONTAINER, "operator": "In", "values": codes}


def _tf_config(request: Request, job: str) -> str:
    cluster = {
        one: [f"{request.name}-{one}-{index}.{request.name}:{PORT}" for index in range(count)]
        for one, count in request.counts.items()
        if one != "evaluator"
    }
    return json.dumps({"cluster": cluster, "task": {"type": job, "index": f"$({_INDEX})"}})


def pod_spec(request: Request, pods: Pods, job: str, *, container: str = _CONTAINER) -> dict[str, Any]:
    """Returns what the pods of a task have whoever makes them.

    Args:
        request: The job.
        pods: What its pods need.
        job: Kind of task.
        container: Name of the container.
    """
    secret = {"secretKeyRef": {"name": request.name, "key": _SECRET_KEY}}
    amounts: dict[str, Any] = {"cpu": request.cpus}
    if request.memory is not None:
        amounts["memory"] = request.memory
    gpus = {"nvidia.com/gpu": request.gpus_of(job)} if request.gpus_of(job) else {}
    limits = {key: value for key, value in {**amounts, **gpus}.items() if key != "cpu"}
    main: dict[str, Any] = {
        "name": container, "image": pods.image, "command": [_literal(word) for word in request.command],
        "env": [
            {"name": environment_lib.CLUSTER_SECRET, "valueFrom": secret},
            {"name": environment_lib.START_TIMEOUT, "value": str(_START_SECONDS)},
            {"name": "PYTHONUNBUFFERED", "value": "1"},
            *({"name": name, "value": value} for name, value in request.variables.items()),
        ],
        "ports": [{"name": "cluster", "containerPort": PORT}],
        # Without a limit of CPUs: they are shared out by the requests, and nobody is slowed down while some are free.
        "resources": {"requests": {**amounts, **gpus}, **({"limits": limits} if limits else {})},
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }  # fmt: skip
    if not gpus:
        # With NVIDIA's images, a container that requests no GPU sees all GPUs of its node.
        main["env"].append({"name": gpus_lib.VISIBLE_DEVICES, "value": ""})
    if request.trusted_network:
        main["env"].append({"name": environment_lib.TRUSTED_NETWORK, "value": "1"})
    if request.protect_traffic:
        main["env"].append({"name": environment_lib.PROTECT_TRAFFIC, "value": "1"})
    if job != "evaluator":
        probe = {"command": ["tfdist-ext", "doctor", "--ready"]}
        main["readinessProbe"] = {"exec": probe, "periodSeconds": 30, "timeoutSeconds": 20}
    spec: dict[str, Any] = {
        "automountServiceAccountToken": False, "enableServiceLinks": False,
        # Otherwise the command is process 1, for which Linux drops SIGTERM unless it has a handler.
        "shareProcessNamespace": True,
        "securityContext": {
            "runAsNonRoot": True, "runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 1000,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "terminationGracePeriodSeconds": request.grace_seconds, "containers": [main],
    }  # fmt: skip
    if pods.volume is not None:
        claim, _, path = pods.volume.partition(":")
        main["volumeMounts"] = [{"name": "checkpoints", "mountPath": path}]
        spec["volumes"] = [{"name": "checkpoints", "persistentVolumeClaim": {"claimName": claim}}]
    return spec
