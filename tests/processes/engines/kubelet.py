"""What Kubernetes does with the Jobs of a manifest, done on this machine: a pod is a process, its name a port.

Of the controller of Jobs there are the pods' numbers, `podFailurePolicy`, `backoffLimitPerIndex` and the number of a
`successPolicy`, and of the kubelet the environment, the readiness probe, and SIGTERM. Images, volumes, quotas and
the network policy are not played.
"""

from __future__ import annotations

import os
import pathlib
import re
import signal
import subprocess
import sys
import threading
import time
import uuid

import yaml

from tfdist_ext.cluster.ports import ReservedPorts

# Kubernetes waits ten seconds before it makes a pod again.
_BACKOFF_SECONDS = 0.5


class Pod:
    """A pod of a Job, made again as its Job says.

    Attributes:
        name: Its host name.
        lines: What all its containers wrote, one after the other.
        codes: Their exit codes.
        is_failed: Whether the Job has given it up.
    """

    def __init__(self, name, job, index, secrets, places):
        self.name, self._job, self.lines, self.codes, self.is_failed = name, job, [], [], False
        (self._container,) = job["spec"]["template"]["spec"]["containers"]
        uid = job["metadata"].setdefault("uid", str(uuid.uuid4()))
        self._variables = variables(self._container, index, secrets, places, uid)
        self._news, self._is_disrupted, self._is_wanted = threading.Condition(), False, True
        self._before_return = lambda: None
        job.setdefault("pods", []).append(self)
        self._process = self._start()
        self._thread = threading.Thread(target=self._keep, daemon=True)
        self._thread.start()

    def _start(self):
        return subprocess.Popen(
            [expand(word, self._variables) for word in self._container["command"]], env=self._variables,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True,
        )  # fmt: skip

    def _keep(self):
        while True:
            for line in self._process.stdout:
                with self._news:
                    self.lines.append(line.rstrip())
                    self._news.notify_all()
            code = self._process.wait()
            # A shell says 128 + N of signal N, and so does Kubernetes.
            self.codes.append(128 - code if code < 0 else code)
            action = action_after(self._job, self.codes[-1], self._is_disrupted)
            counted = self._job.setdefault("failures", [])
            if action == "Count":
                counted.append(self.name)
            is_exhausted = counted.count(self.name) > self._job["spec"]["backoffLimitPerIndex"]
            self.is_failed = action == "FailJob" or is_exhausted
            if action == "Complete" and "successPolicy" in self._job["spec"]:
                for pod in self._job["pods"]:
                    pod.remove()
            if action == "Complete" or self.is_failed:
                return
            self._before_return()
            time.sleep(_BACKOFF_SECONDS)
            with self._news:
                if not self._is_wanted:
                    return
                self._is_disrupted = False
                self._process = self._start()

    def wait_for(self, text, timeout_seconds=120.0):
        """Waits for a line that has a text; returns it."""
        deadline = time.monotonic() + timeout_seconds
        with self._news:
            while not (found := [line for line in self.lines if text in line]):
                left = deadline - time.monotonic()
                assert left > 0 and self._thread.is_alive(), (
                    f"{self.name} said no {text!r}: {self.last_lines()}"
                )
                self._news.wait(min(left, 0.5))
        return found[0]

    def wait(self, timeout_seconds=240.0):
        """Waits until its Job wants it no more; returns the exit codes."""
        self._thread.join(timeout_seconds)
        assert not self._thread.is_alive(), f"{self.name} has not ended: {self.last_lines()}"
        return self.codes

    def last_lines(self):
        """Returns what it wrote last."""
        return "\n".join(self.lines[-30:])

    def is_ready(self):
        """Runs the readiness probe."""
        probe = self._container["readinessProbe"]["exec"]["command"]
        return subprocess.run(probe, env=self._variables, capture_output=True, check=False).returncode == 0

    def disrupt(self, signum=signal.SIGTERM, before_return=lambda: None):
        """Takes it from its node: SIGTERM where the node is drained, SIGKILL where it is gone.

        Args:
            signum: The signal.
            before_return: Called before it is made again; returns when there is room for it.
        """
        self._is_disrupted, self._before_return = True, before_return
        os.killpg(self._process.pid, signum)

    def remove(self, signum=signal.SIGTERM):
        """Ends it, and it is not made again."""
        with self._news:
            self._is_wanted = False
            if self._process.poll() is None:
                os.killpg(self._process.pid, signum)

    def close(self):
        """Ends it at once."""
        self.remove(signal.SIGKILL)
        self._thread.join(10)


def action_after(job, code, is_disrupted):
    """Returns what `podFailurePolicy` says of a container's end: its first rule that fits.

    https://kubernetes.io/docs/concepts/workloads/controllers/job/#pod-failure-policy
    """
    if code == 0:
        return "Complete"
    for rule in job["spec"]["podFailurePolicy"]["rules"]:
        if code in rule.get("onExitCodes", {}).get("values", []):
            return rule["action"]
        if is_disrupted and rule.get("onPodConditions", [{}])[0].get("type") == "DisruptionTarget":
            return rule["action"]
    return "Count"


def expand(text, values):
    """Replaces `$$` and `$(NAME)` as the API reference specifies for `command` and `env`."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)", lambda found: "$" if found[0] == "$$" else values.get(found[1], found[0]), text
    )


def fields(index, uid="uid"):
    """Returns the values of the downward API for a pod of a Job."""
    return {
        "metadata.annotations['batch.kubernetes.io/job-completion-index']": str(index),
        "metadata.labels['batch.kubernetes.io/controller-uid']": uid,
        "metadata.namespace": "default",
    }


def variables(container, index, secrets, places, uid):
    """Returns the environment of a container, as the kubelet expands it.

    Args:
        container: Of the pod.
        index: Number of the pod in its Job.
        secrets: Values by key.
        places: What stands for each `host:port`.
        uid: UID of the Job.
    """
    expanded = {"PATH": os.pathsep.join([str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])}
    for entry in container["env"]:
        source = entry.get("valueFrom", {})
        if "fieldRef" in source:
            text = fields(index, uid)[source["fieldRef"]["fieldPath"]]
        else:
            text = secrets[source["secretKeyRef"]["key"]] if source else expand(entry["value"], expanded)
        for place, address in places.items():
            text = text.replace(place, address)
        expanded[entry["name"]] = text
    return expanded


class Kubelet:
    """Runs the pods of a manifest; all of them end with the `with`.

    Args:
        manifest: What `tfdist-ext manifest kubernetes` has printed.
        **variables_of_image: What the image sets.

    Attributes:
        pods: `Pod` by name.
    """

    def __init__(self, manifest, **variables_of_image):
        objects = list(yaml.safe_load_all(manifest))
        jobs = [one for one in objects if one["kind"] == "Job"]
        (secrets,) = (one["stringData"] for one in objects if one["kind"] == "Secret")
        names = {
            f"{job['metadata']['name']}-{index}": (job, index)
            for job in jobs
            for index in range(job["spec"]["completions"])
        }
        reserved = ReservedPorts(len(names))
        places = {}
        for (name, (job, _)), port in zip(names.items(), reserved.ports, strict=True):
            template = job["spec"]["template"]["spec"]
            (listening,) = template["containers"][0]["ports"]
            places[f"{name}.{template['subdomain']}:{listening['containerPort']}"] = f"127.0.0.1:{port}"
        for job in jobs:
            of_image = [{"name": name, "value": value} for name, value in variables_of_image.items()]
            job["spec"]["template"]["spec"]["containers"][0]["env"][:0] = of_image
        reserved.release()
        self.pods = {name: Pod(name, job, index, secrets, places) for name, (job, index) in names.items()}

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        for pod in self.pods.values():
            pod.close()
