"""Generates plain Kubernetes objects: an indexed Job per task type, and a headless Service that names their pods.

Jobs cannot restart each other. A restart of the whole job therefore spreads through the tasks: each one that loses a
peer exits, and its Job replaces it.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Sequence
from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.lifecycle.completion import COMPLETION_FILE
from tfdist_ext._src.tools.launch.manifests import pod_template
from tfdist_ext._src.tools.launch.manifests import pods as pods_lib
from tfdist_ext._src.tools.launch.manifests.pods import Pods, from_field, value
from tfdist_ext._src.tools.launch.manifests.request import Request

JOB_UID_LABEL = "batch.kubernetes.io/controller-uid"
DISRUPTION = "DisruptionTarget"
FIRST_SUCCESS_COMPLETES = {"successPolicy": {"rules": [{"succeededCount": 1}]}}
_INDEX_FIELD = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
# The Job controller sets it from the first ignored failure on.
_FREE_RESTARTS = "batch.kubernetes.io/job-index-ignored-failure-count"
_READINESS_PROBE = {
    "exec": {"command": ["tfdist-ext", "doctor", "--ready"]}, "periodSeconds": 30, "timeoutSeconds": 20,
}  # fmt: skip


def objects(request: Request, pods: Pods) -> list[dict[str, Any]]:
    """Returns the Secret, Service, NetworkPolicy and Jobs.

    Raises:
        ValueError: The job has a queue, which would admit its Jobs separately.
    """
    if pods.queue and len(request.counts) > 1:
        raise ValueError("with --queue, each type of task would be admitted separately; add --kind jobset")
    secret, policy = protection(request, pods)
    service = {
        "apiVersion": "v1", "kind": "Service", "metadata": secret["metadata"],
        # Tasks connect to each other before any of them is ready.
        "spec": {
            "clusterIP": "None", "publishNotReadyAddresses": True, "selector": secret["metadata"]["labels"],
            "ports": [{"name": "cluster", "port": pods_lib.PORT}],
        },
    }  # fmt: skip
    return [secret, service, policy, *(_job(request, pods, task_type) for task_type in request.counts)]


def protection(request: Request, pods: Pods) -> tuple[dict[str, Any], dict[str, Any]]:
    """Returns the Secret and the NetworkPolicy."""
    ours = {pod_template.JOB_LABEL: request.name}
    about = {"name": request.name, "labels": ours}
    try:
        encoded = base64.b64encode(pods.secret.encode()).decode()
    except UnicodeEncodeError:
        raise ValueError("Kubernetes requires the secret to be valid UTF-8") from None
    secret = {
        "apiVersion": "v1", "kind": "Secret", "metadata": about, "type": "Opaque",
        # A pod that started with a new secret could not join those that are running.
        "immutable": True, "data": {pods_lib.SECRET_KEY: encoded},
    }  # fmt: skip
    # TensorFlow's servers are unauthenticated.
    policy = {
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": about,
        "spec": {
            "podSelector": {"matchLabels": ours}, "policyTypes": ["Ingress"],
            "ingress": [{"from": [{"podSelector": {"matchLabels": ours}}]}],
        },
    }  # fmt: skip
    return secret, policy


def _job(request: Request, pods: Pods, task_type: str) -> dict[str, Any]:
    role = role_of(request, task_type)
    fatal = fatal_codes(role)
    if task_type != "evaluator" and len(request.counts.keys() - {"evaluator"}) > 1:
        # The missing task's Job may have failed, and a restart would only wait for it again.
        fatal.append(outcome.PEER_NEVER_STARTED)
    # `CHIEF_FAILED` counts, so that the other Jobs fail together with a chief that keeps raising.
    rules = [on_disruption("Ignore"), on_codes("FailJob", fatal), on_codes("Ignore", uncounted_codes(role))]
    probe: dict[str, Any] = {} if task_type == "evaluator" else {"readinessProbe": _READINESS_PROBE}
    variables = task_variables(request, pods, task_type, job_suffix="", uid_label=JOB_UID_LABEL)
    pod = pods_lib.pod(request, pods, task_type, variables=variables, **probe)
    spec = job_spec(request, task_type, pod, rules, request.max_restarts)
    if request.shape.num_ps and role is not outcome.Role.DECIDING:
        # These exit with 0 only after the chief has. A pod that starts later would wait for it in vain.
        spec |= FIRST_SUCCESS_COMPLETES
    labels = pods.workload_labels(request) | pod["metadata"]["labels"]
    about = {"name": f"{request.name}-{task_type}", "labels": labels}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": about, "spec": spec}


def job_spec(
    request: Request, task_type: str, pod: dict[str, Any], rules: Sequence[dict[str, Any]], max_restarts: int
) -> dict[str, Any]:
    """Returns an indexed Job's `spec`, which fails when too few of its tasks have restarts left."""
    count = required = request.counts[task_type]
    if role_of(request, task_type) is outcome.Role.REPLACEABLE:
        required = 1 if request.elastic is None else request.elastic.min_workers
    about = {
        **pod["metadata"],
        "annotations": {**pod["metadata"].get("annotations", {}), _FREE_RESTARTS: "0"},
    }
    return {
        "completionMode": "Indexed", "completions": count, "parallelism": count,
        # Under the Job-wide `backoffLimit`, every pod that ends, even an ignored one, doubles the delay of all.
        "backoffLimitPerIndex": max_restarts, "maxFailedIndexes": count - required,
        "podFailurePolicy": {"rules": list(rules)},
        "template": {"metadata": about, "spec": {**pod["spec"], "restartPolicy": "Never", "subdomain": request.name}},
    }  # fmt: skip


def task_variables(
    request: Request, pods: Pods, task_type: str, *, job_suffix: str, uid_label: str
) -> list[dict[str, Any]]:
    """Returns the variables of a pod in an indexed Job.

    Args:
        request: The job.
        pods: What it needs on Kubernetes.
        task_type: The type of the task.
        job_suffix: What follows `NAME-TYPE` in the name of each Job.
        uid_label: The label whose value identifies the run in its completion record.
    """
    name, index = request.name, pod_template.INDEX_VARIABLE
    cluster = {
        kind: [f"{name}-{kind}{job_suffix}-{number}.{name}:{pods_lib.PORT}" for number in range(count)]
        for kind, count in request.counts.items()
        if kind != "evaluator"
    }
    task = {"type": task_type, "index": f"$({index})"}
    variables = [
        from_field(index, _INDEX_FIELD),
        value(environment.TF_CONFIG, json.dumps({"cluster": cluster, "task": task})),
        from_field(environment.FREE_RESTARTS, f"metadata.annotations['{_FREE_RESTARTS}']"),
    ]
    if request.elastic is not None:
        variables.append(value(environment.ELASTIC, str(request.elastic)))
    if pods.volume is not None and (
        request.shape.num_ps or role_of(request, task_type) is outcome.Role.REPLACEABLE
    ):
        directory = f"{pods_lib.literal(pods.volume.partition(':')[2])}/.tfdist-ext/$(JOB_NAMESPACE).{name}"
        variables += [
            from_field("JOB_NAMESPACE", "metadata.namespace"),
            from_field("JOB_UID", f"metadata.labels['{uid_label}']"),
            value(COMPLETION_FILE, f"{directory}/$(JOB_UID)"),
        ]
    return variables


def role_of(request: Request, task_type: str) -> outcome.Role:
    """Returns the role of a type of task."""
    return outcome.role_of(
        task_type, has_ps=bool(request.shape.num_ps), is_elastic=request.elastic is not None
    )


def fatal_codes(role: outcome.Role) -> list[int]:
    """Returns the exit codes that end the job."""
    return outcome.codes_for(role, outcome.Response(outcome.Action.END_JOB))


def uncounted_codes(role: outcome.Role) -> list[int]:
    """Returns the exit codes after which a restart is not counted."""
    restarts = (outcome.Action.RESTART_TASK, outcome.Action.RESTART_JOB)
    responses = (outcome.Response(action, is_counted=False) for action in restarts)
    return [code for response in responses for code in outcome.codes_for(role, response)]


def on_codes(action: str, codes: Iterable[int]) -> dict[str, Any]:
    """Returns a rule of `podFailurePolicy` for exit codes of the task."""
    match = {"containerName": pod_template.CONTAINER, "operator": "In", "values": sorted(set(codes))}
    return {"action": action, "onExitCodes": match}


def on_disruption(action: str) -> dict[str, Any]:
    """Returns a rule of `podFailurePolicy` for a pod that was preempted or evicted, or whose node is gone."""
    return {"action": action, "onPodConditions": [{"type": DISRUPTION, "status": "True"}]}
