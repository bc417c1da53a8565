"""A stand-in for JobSet's controller, on top of the real Job controller.

It implements the documented behavior of the fields that the manifests use: child Jobs with their names and labels, the
headless Service, `successPolicy`, `failurePolicy` and `suspend`. See https://jobset.sigs.k8s.io/docs/.

The resource is defined without a schema. If JOBSET_CRD names JobSet's published definition, that is installed instead,
and the API server validates every manifest against it.
"""

import copy
import json
import os
import re

from tests.tools.launch.engines.control_plane import unless_outdated, wait_until

_GROUP, _VERSION = "jobset.x-k8s.io", "v1alpha2"
_PREFIX = "jobset.sigs.k8s.io/"
_SCHEMA = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
_DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
    "metadata": {"name": f"jobsets.{_GROUP}"},
    "spec": {
        "group": _GROUP, "scope": "Namespaced", "names": {"kind": "JobSet", "plural": "jobsets"},
        "versions": [
            {"name": _VERSION, "served": True, "storage": True, "schema": _SCHEMA, "subresources": {"status": {}}}
        ],
    },
}  # fmt: skip


def install(control_plane):
    """Defines the resource."""
    control_plane.kubectl("create", "-f", os.environ.get("JOBSET_CRD", "-"), text=json.dumps(_DEFINITION))
    wait_until(
        lambda: not control_plane.kubectl("get", "jobsets", check=False).returncode, lambda: "no JobSets"
    )


def path(namespace):
    return f"/apis/{_GROUP}/{_VERSION}/namespaces/{namespace}/jobsets"


def condition(job, kind):
    """Returns a Job's true condition of this type, or None."""
    conditions = job["status"].get("conditions", [])
    return next((one for one in conditions if (one["type"], one["status"]) == (kind, "True")), None)


def synchronize(api, namespace):
    """Takes the next step for each JobSet of a namespace."""
    for jobset in api(path(namespace))["items"]:
        with unless_outdated():
            _synchronize(api, namespace, jobset)


def _synchronize(api, namespace, jobset):
    name, spec = jobset["metadata"]["name"], jobset["spec"]
    status = {"restarts": 0, "restartsCountTowardsMax": 0, **jobset.get("status", {})}
    jobs_path = f"/apis/batch/v1/namespaces/{namespace}/jobs"
    jobs = api(f"{jobs_path}?labelSelector={_PREFIX}jobset-name={name}")["items"]
    unwanted = [job for job in jobs if int(_label(job, "restart-attempt")) < status["restarts"]]
    if status.get("terminalState"):
        unwanted = [job for job in jobs if not (condition(job, "Complete") or condition(job, "Failed"))]
    for job in unwanted:
        if "deletionTimestamp" not in job["metadata"]:
            api(f"{jobs_path}/{job['metadata']['name']}?propagationPolicy=Foreground", "DELETE")
    if unwanted or status.get("terminalState"):
        assert spec["failurePolicy"]["restartStrategy"] == "BlockingRecreate"
        return
    if change := _decide(spec, status, jobs):
        api(f"{path(namespace)}/{name}/status", "PUT", {**jobset, "status": status | change})
        return
    existing = {_label(job, "replicatedjob-name"): job for job in jobs}
    is_suspended = spec.get("suspend", False)
    for replicated in spec["replicatedJobs"]:
        if (job := existing.get(replicated["name"])) is None:
            with unless_outdated():
                api(f"/api/v1/namespaces/{namespace}/services", "POST", _service(jobset))
            api(jobs_path, "POST", _job(jobset, replicated, status["restarts"]))
        elif job["spec"]["suspend"] != is_suspended:
            api(f"{jobs_path}/{job['metadata']['name']}", "PATCH", {"spec": {"suspend": is_suspended}})


def _decide(spec, status, jobs):
    """Returns the change of the status. A failed Job takes precedence over the success policy."""
    if failed := [job for job in jobs if condition(job, "Failed")]:
        policy = spec["failurePolicy"]
        matching = (rule["action"] for rule in policy["rules"] if any(_matches(rule, job) for job in failed))
        action, counted = next(matching, "RestartJobSet"), status["restartsCountTowardsMax"]
        if action == "RestartJobSetAndIgnoreMaxRestarts":
            return {"restarts": status["restarts"] + 1}
        if action == "RestartJobSet" and counted < policy["maxRestarts"]:
            return {"restarts": status["restarts"] + 1, "restartsCountTowardsMax": counted + 1}
        return {"terminalState": "Failed"}
    assert spec["successPolicy"]["operator"] == "All"
    complete = {_label(job, "replicatedjob-name") for job in jobs if condition(job, "Complete")}
    is_complete = complete >= set(spec["successPolicy"]["targetReplicatedJobs"])
    return {"terminalState": "Completed"} if is_complete else None


def _matches(rule, job):
    failure, parent = condition(job, "Failed"), _label(job, "replicatedjob-name")
    return (
        parent in rule.get("targetReplicatedJobs", [parent])
        and failure["reason"] in rule.get("onJobFailureReasons", [failure["reason"]])
        and any(re.search(one, failure["message"]) for one in rule.get("onJobFailureMessagePatterns", [""]))
    )


def _job(jobset, replicated, restarts):
    assert replicated["replicas"] == 1
    about, job = jobset["metadata"], copy.deepcopy(replicated["template"])
    marks = {
        "jobset-name": about["name"], "jobset-uid": about["uid"], "replicatedjob-name": replicated["name"],
        "restart-attempt": str(restarts),
    }  # fmt: skip
    for owner in (job, job["spec"]["template"]):
        for field in ("labels", "annotations"):
            values = owner.setdefault("metadata", {}).setdefault(field, {})
            values.update({_PREFIX + key: value for key, value in marks.items()})
    job["metadata"] |= _child(jobset, f"{about['name']}-{replicated['name']}-0")
    job["spec"]["suspend"] = jobset["spec"].get("suspend", False)
    job["spec"]["template"]["spec"]["subdomain"] = jobset["spec"]["network"]["subdomain"]
    return {"apiVersion": "batch/v1", "kind": "Job", **job}


def _service(jobset):
    network = jobset["spec"]["network"]
    assert network["enableDNSHostnames"]
    spec = {
        "clusterIP": "None", "selector": {f"{_PREFIX}jobset-name": jobset["metadata"]["name"]},
        "publishNotReadyAddresses": network["publishNotReadyAddresses"],
    }  # fmt: skip
    return {"metadata": _child(jobset, network["subdomain"]), "spec": spec}


def _child(jobset, name):
    about = jobset["metadata"]
    owner = {"apiVersion": jobset["apiVersion"], "kind": "JobSet", "name": about["name"], "uid": about["uid"]}
    return {"name": name, "ownerReferences": [owner]}


def _label(job, key):
    return job["metadata"]["labels"][_PREFIX + key]
