"""Generates a TFJob for Kubeflow's Training Operator, which sets TF_CONFIG itself.

The operator cannot exempt exit codes from its budget. Of the outcome rule, it can only express whose success decides.

References:
    Kubeflow Training Operator 1.9, `kubeflow.org/v1` TFJob.
"""

from __future__ import annotations

from typing import Any

from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.tools.launch.manifests import kubernetes
from tfdist_ext._src.tools.launch.manifests import pods as pods_lib
from tfdist_ext._src.tools.launch.manifests.request import Request

_KINDS = {"chief": "Chief", "worker": "Worker", "ps": "PS", "evaluator": "Evaluator"}
# The operator looks for a container and a port with these names.
_CONTAINER = "tensorflow"
_PORTS = [{"name": "tfjob-port", "containerPort": pods_lib.PORT, "protocol": "TCP"}]


def objects(request: Request, pods: pods_lib.Pods) -> list[dict[str, Any]]:
    """Returns the Secret, NetworkPolicy and TFJob.

    Raises:
        ValueError: The job is elastic.
    """
    if request.elastic is not None:
        raise ValueError("--elastic is unsupported with --kind tfjob; use --kind jobset or --kind job")
    replicas = {}
    for task_type, count in request.counts.items():
        # There is no readiness probe, because the operator's Services resolve only ready pods.
        pod = pods_lib.pod(request, pods, task_type, ports=_PORTS)
        pod["spec"]["containers"][0]["name"] = _CONTAINER
        # With "ExitCode", the operator would take the exit of a task that lost a peer as final.
        replicas[_KINDS[task_type]] = {"replicas": count, "restartPolicy": "OnFailure", "template": pod}
    workers_decide = kubernetes.role_of(request, "worker") is outcome.Role.DECIDING
    tfjob = {
        "apiVersion": "kubeflow.org/v1", "kind": "TFJob",
        "metadata": {"name": request.name, "labels": pods.workload_labels(request)},
        "spec": {
            # By default, worker 0 decides. A chief always does.
            **({"successPolicy": "AllWorkers"} if workers_decide else {}),
            "runPolicy": {
                "cleanPodPolicy": "Running",
                # The operator fails the job when restarts reach the limit, not when they exceed it.
                "backoffLimit": request.max_restarts * sum(request.counts.values()) + 1,
            },
            "tfReplicaSpecs": replicas,
        },
    }  # fmt: skip
    return [*kubernetes.protection(request, pods), tfjob]
