"""What makes a training job of Kubeflow's Training Operator, which gives TF_CONFIG itself?

References:
    Kubeflow Training Operator 1.9, `kubeflow.org/v1` TFJob.
"""

from __future__ import annotations

from typing import Any

from tfdist_ext.launch.manifests import kubernetes
from tfdist_ext.launch.manifests.request import Request

_KINDS = {"chief": "Chief", "worker": "Worker", "ps": "PS", "evaluator": "Evaluator"}
# The operator looks for a container of this name.
_CONTAINER = "tensorflow"


def objects(request: Request, pods: kubernetes.Pods) -> list[dict[str, Any]]:
    """Returns the objects to apply.

    Args:
        request: The job.
        pods: What its pods need.

    Returns:
        Plain data: Secret, NetworkPolicy and TFJob.

    Raises:
        ValueError: The job is elastic.
    """
    if request.elastic is not None:
        raise ValueError("--elastic is unsupported with --kind tfjob; use the default --kind job")
    secret, _, policy, *_ = kubernetes.objects(request, pods)
    labels = secret["metadata"]["labels"]
    replicas = {}
    for job, count in request.counts.items():
        spec = kubernetes.pod_spec(request, pods, job, container=_CONTAINER)
        spec["containers"][0]["ports"] = [{"name": "tfjob-port", "containerPort": kubernetes.PORT}]
        # The operator's Services resolve only ready pods, and tasks need each other's names to become ready.
        spec["containers"][0].pop("readinessProbe", None)
        replicas[_KINDS[job]] = {
            "replicas": count,
            # By "ExitCode" the operator would take the failure of a task whose partner was lost for final.
            "restartPolicy": "OnFailure",
            "template": {"metadata": {"labels": labels}, "spec": spec},
        }
    whole = {
        "apiVersion": "kubeflow.org/v1", "kind": "TFJob", "metadata": secret["metadata"],
        "spec": {
            "runPolicy": {
                "cleanPodPolicy": "Running",
                # The operator fails the job when restarts reach the limit, not when they exceed it.
                "backoffLimit": request.max_restarts * sum(request.counts.values()) + 1,
            },
            "tfReplicaSpecs": replicas,
        },
    }  # fmt: skip
    return [secret, policy, whole]
