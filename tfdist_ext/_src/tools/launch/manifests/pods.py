"""The pod of a task, which Jobs, JobSets and TFJobs have in common."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import gpus as gpus_lib
from tfdist_ext._src.cluster.lifecycle import liveness
from tfdist_ext._src.tools.launch.manifests import pod_template
from tfdist_ext._src.tools.launch.manifests.request import Request

PORT = 2222
SECRET_KEY = "cluster-secret"
# Allows for image pulls, node provisioning, and the delay with which Kubernetes replaces a pod.
_START_SECONDS = 1800
_USER = 1000
_UNPRIVILEGED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Pods:
    """What a job needs on Kubernetes, in addition to its `Request`.

    Attributes:
        image: The container image, with the script and this package.
        volume: `"CLAIM:/path"`, a PersistentVolumeClaim that all pods can write and its mount path; or None.
        secret: The cluster secret.
        template: The user's changes to the pods.
        queue: Kueue's local queue, or None.
    """

    image: str
    volume: str | None = None
    secret: str = ""
    template: pod_template.PodTemplate = dataclasses.field(default_factory=pod_template.PodTemplate)
    queue: str | None = None

    def __post_init__(self) -> None:
        claim, _, path = (self.volume or "claim:/path").partition(":")
        if not claim or not path.startswith("/"):
            raise ValueError(
                f"--volume {self.volume!r} must be like checkpoints:/checkpoints, a claim and a path"
            )

    def workload_labels(self, request: Request) -> dict[str, str]:
        """Returns the labels of a top-level Job, JobSet or TFJob."""
        queue = {pod_template.QUEUE_LABEL: self.queue} if self.queue else {}
        return {pod_template.JOB_LABEL: request.name, **self.template.common_labels, **queue}


def pod(
    request: Request,
    pods: Pods,
    task_type: str,
    *,
    variables: Sequence[dict[str, Any]] = (),
    **container: Any,
) -> dict[str, Any]:
    """Returns the `metadata` and `spec` of a task's pod, merged with the user's template.

    Args:
        request: The job.
        pods: What it needs on Kubernetes.
        task_type: The type of the task.
        variables: Further entries of `env`.
        **container: Fields of the container, which replace the default ones.
    """
    main = {
        "name": pod_template.CONTAINER, "image": pods.image, "command": list(map(literal, request.command)),
        "env": [*variables, *_variables(request, task_type)],
        "ports": [{"name": "cluster", "containerPort": PORT, "protocol": "TCP"}],
        "resources": _resources(request, task_type),
        "securityContext": _UNPRIVILEGED,
        "livenessProbe": {
            "exec": {"command": ["sh", "-c", liveness.PROBE]}, "periodSeconds": 10, "timeoutSeconds": 10,
            "failureThreshold": 30,
            # A frozen task cannot save.
            "terminationGracePeriodSeconds": 1,
        },
        **container,
    }  # fmt: skip
    # With a numeric user, `runAsNonRoot` also admits images whose own user is root or a name.
    security: dict[str, Any] = {
        "runAsNonRoot": True, "runAsUser": _USER, "runAsGroup": _USER, "seccompProfile": {"type": "RuntimeDefault"},
    }  # fmt: skip
    spec = {
        "automountServiceAccountToken": False, "enableServiceLinks": False,
        # Otherwise the command is process 1, for which Linux drops SIGTERM unless it has a handler.
        "shareProcessNamespace": True,
        "securityContext": security, "terminationGracePeriodSeconds": request.grace_seconds, "containers": [main],
    }  # fmt: skip
    if pods.volume is not None:
        claim, _, path = pods.volume.partition(":")
        main["volumeMounts"] = [{"name": "checkpoints", "mountPath": path}]
        spec["volumes"] = [{"name": "checkpoints", "persistentVolumeClaim": {"claimName": claim}}]
        security |= {"fsGroup": _USER, "fsGroupChangePolicy": "OnRootMismatch"}
    labels = {pod_template.JOB_LABEL: request.name, pod_template.TYPE_LABEL: task_type}
    merged = pods.template.applied({"metadata": {"labels": labels}, "spec": spec}, task_type)
    _complete(merged["spec"])
    return merged


def value(name: str, text: str) -> dict[str, Any]:
    """Returns an entry of `env` as the API server stores it, so that kubectl sees no change in it."""
    return {"name": name, "value": text} if text else {"name": name}


def from_field(name: str, path: str) -> dict[str, Any]:
    """Returns an entry of `env` from the downward API. A missing label or annotation gives an empty value."""
    return {"name": name, "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}}


def literal(text: str) -> str:
    """Escapes an argument or a variable's value, in which the kubelet expands `$(NAME)` and reduces `$$` to `$`."""
    return text.replace("$", "$$")


def _variables(request: Request, task_type: str) -> list[dict[str, Any]]:
    values = {
        environment.START_TIMEOUT: str(_START_SECONDS),
        # /dev/shm stays writable under a read-only root. With `hostIPC`, the pods of a node share it.
        environment.LIVENESS_FILE: "/dev/shm/tfdist-ext-$(POD_UID)",
        # The user may have no home directory in the image.
        "HOME": "/tmp",
        "PYTHONUNBUFFERED": "1",
        **request.variables,
    }
    switches = {
        environment.END_TOGETHER: task_type != "evaluator",
        environment.TRUSTED_NETWORK: request.trusted_network,
        environment.PROTECT_TRAFFIC: request.protect_traffic,
    }
    return [
        {
            "name": environment.CLUSTER_SECRET,
            "valueFrom": {"secretKeyRef": {"name": request.name, "key": SECRET_KEY}},
        },
        from_field("POD_UID", "metadata.uid"),
        *(value(name, text) for name, text in values.items()),
        *(value(name, "1") for name, is_on in switches.items() if is_on),
    ]


def _resources(request: Request, task_type: str) -> dict[str, Any]:
    """Returns requests and limits. CPUs have no limit, which would throttle a task even on an idle node."""
    limits: dict[str, Any] = {} if request.memory is None else {"memory": request.memory}
    if gpus := request.gpus_of(task_type):
        limits["nvidia.com/gpu"] = str(gpus)
    return {"requests": {"cpu": str(request.cpus), **limits}, **({"limits": limits} if limits else {})}


def _complete(spec: dict[str, Any]) -> None:
    """Adds the defaults that depend on the user's template."""
    for container in spec.get("initContainers", ()):
        security = container.get("securityContext", {})
        if not security.get("privileged"):
            container["securityContext"] = _UNPRIVILEGED | security
    (main,) = spec["containers"]
    resources = main["resources"]
    names = [name for name in resources.get("limits", ()) if "gpu" in name or name.startswith("nvidia.com/")]
    is_set = any(entry["name"] == gpus_lib.VISIBLE_DEVICES for entry in main["env"])
    if not (names or resources.get("claims") or is_set):
        # With NVIDIA's images, a container that requests no GPU sees all GPUs of its node.
        main["env"].append(value(gpus_lib.VISIBLE_DEVICES, ""))
