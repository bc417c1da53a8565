"""Generates a JobSet, which restarts and ends all tasks together, and which Kueue admits as one workload.

A JobSet acts only when one of its Jobs fails. The exit that causes a restart therefore fails its Job. An exit that only
follows from another does not: that pod is replaced and waits, so the cause decides even if it is reported later.

References:
    JobSet 0.10, `jobset.x-k8s.io/v1alpha2`; https://jobset.sigs.k8s.io/docs/tasks/failure_policy/.
"""

from __future__ import annotations

from typing import Any

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.tools.launch.manifests import kubernetes
from tfdist_ext._src.tools.launch.manifests import pods as pods_lib
from tfdist_ext._src.tools.launch.manifests.pods import Pods
from tfdist_ext._src.tools.launch.manifests.request import Request

_UID_LABEL = "jobset.sigs.k8s.io/jobset-uid"
_ATTEMPT_FIELD = "metadata.annotations['jobset.sigs.k8s.io/restart-attempt']"
_UNCOUNTED_RESTART = "RestartJobSetAndIgnoreMaxRestarts"
# A Job that has given up one task fails once all others have succeeded, and a JobSet cannot ignore that. The workers of
# parameter servers therefore never finish: after a success, this script waits until the JobSet removes the pod.
_OUTLAST_COMMAND = (
    f"trap 'kill $task; wait $task; exit {outcome.PREEMPTED}' TERM; \"$@\" & task=$!; wait $task || exit; "
    "sleep 2147483647 & task=$!; wait"
)


def objects(request: Request, pods: Pods) -> list[dict[str, Any]]:
    """Returns the Secret, NetworkPolicy and JobSet. The JobSet creates the Service."""
    roles = {task_type: kubernetes.role_of(request, task_type) for task_type in request.counts}
    deciding = [
        task_type
        for task_type, role in roles.items()
        if role is outcome.Role.DECIDING or _is_elastic_trainer(request, task_type)
    ]
    jobset = {
        "apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet",
        "metadata": {"name": request.name, "labels": pods.workload_labels(request)},
        "spec": {
            "network": {"enableDNSHostnames": True, "publishNotReadyAddresses": True, "subdomain": request.name},
            "successPolicy": {"operator": "All", "targetReplicatedJobs": deciding},
            "failurePolicy": {
                # No task of the next attempt may connect to one of the last.
                "maxRestarts": request.max_restarts, "restartStrategy": "BlockingRecreate",
                "rules": _failure_rules(request, pods),
            },
            "replicatedJobs": [_replicated_job(request, pods, task_type) for task_type in request.counts],
        },
    }  # fmt: skip
    return [*kubernetes.protection(request, pods), jobset]


def _failure_rules(request: Request, pods: Pods) -> list[dict[str, Any]]:
    """Returns the rules, of which the first that matches any failed Job applies."""
    fatal = "|".join(map(str, kubernetes.fatal_codes(outcome.Role.DECIDING)))
    alone = [task_type for task_type in request.counts if _restarts_alone(request, task_type)]
    rules = [_rule("invalidCommand", "FailJobSet", "PodFailurePolicy", message=f"exit code ({fatal}) ")]
    if alone:
        rules.append(_rule("tooFewTasks", "FailJobSet", "MaxFailedIndexesExceeded", targets=alone))
    rules.append(_rule("failure", "RestartJobSet", "MaxFailedIndexesExceeded"))
    rules.append(_rule("preemption", _UNCOUNTED_RESTART, "PodFailurePolicy", message=kubernetes.DISRUPTION))
    if _is_elastic_trainer(request, "worker") and pods.volume is not None:
        # Training has finished without some workers. The new pods find the completion record, and exit with 0.
        rules.append(_rule("finishedWithFewer", _UNCOUNTED_RESTART, "FailedIndexes"))
    return rules


def _rule(
    name: str, action: str, reason: str, *, message: str = "", targets: list[str] | None = None
) -> dict[str, Any]:
    return {
        "name": name, "action": action, "onJobFailureReasons": [reason],
        **({"onJobFailureMessagePatterns": [message]} if message else {}),
        **({"targetReplicatedJobs": targets} if targets else {}),
    }  # fmt: skip


def _replicated_job(request: Request, pods: Pods, task_type: str) -> dict[str, Any]:
    role, is_alone = kubernetes.role_of(request, task_type), _restarts_alone(request, task_type)
    is_elastic = _is_elastic_trainer(request, task_type)
    rules = [
        kubernetes.on_disruption("Ignore" if is_alone else "FailJob"),
        kubernetes.on_codes("FailJob", kubernetes.fatal_codes(role)),
        # One SIGTERM stops several tasks, so only the condition above identifies the preempted one.
        kubernetes.on_codes("Ignore", [*kubernetes.uncounted_codes(role), *outcome.CONSEQUENCE_CODES]),
    ]
    uid_label = _UID_LABEL if is_elastic else kubernetes.JOB_UID_LABEL
    variables = kubernetes.task_variables(request, pods, task_type, job_suffix="-0", uid_label=uid_label)
    variables.append(pods_lib.from_field(environment.RESTART_COUNT, _ATTEMPT_FIELD))
    # There is no readiness probe, because Kueue can evict a workload whose pods are not all ready.
    pod = pods_lib.pod(request, pods, task_type, variables=variables)
    if role is outcome.Role.REPLACEABLE and not is_elastic:
        (container,) = pod["spec"]["containers"]
        container["command"] = ["sh", "-c", _OUTLAST_COMMAND, "sh", *container["command"]]
    max_restarts = request.max_restarts if is_alone else 0
    if is_elastic:
        # After `finishedWithFewer`, a worker that fails at once must not fail the Job before another has succeeded.
        max_restarts = max(max_restarts, 1)
    spec = kubernetes.job_spec(request, task_type, pod, rules, max_restarts)
    if is_elastic or role is outcome.Role.SERVING:
        # These exit with 0 only after the leader's or the chief's program has succeeded.
        spec |= kubernetes.FIRST_SUCCESS_COMPLETES
    template = {"metadata": {"labels": pod["metadata"]["labels"]}, "spec": spec}
    return {"name": task_type, "groupName": "default", "replicas": 1, "template": template}


def _restarts_alone(request: Request, task_type: str) -> bool:
    """The evaluator does, because it outlives training, which a restart of the JobSet would repeat."""
    return task_type == "evaluator" or kubernetes.role_of(request, task_type) is outcome.Role.REPLACEABLE


def _is_elastic_trainer(request: Request, task_type: str) -> bool:
    return not request.shape.num_ps and kubernetes.role_of(request, task_type) is outcome.Role.REPLACEABLE
