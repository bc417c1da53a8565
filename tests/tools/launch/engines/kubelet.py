"""A stand-in for the scheduler, the kubelet and DNS, which runs each pod's first container on a new lab host.

As in a cluster, a replaced pod has a new address, and a name resolves only while a pod has it. The stand-in implements
the environment with the downward API, exec liveness probes, grace periods and a private /dev/shm. It ignores images,
users, resources, other containers and network policies; a volume's mount path must exist on the machine.
"""

import base64
import contextlib
import itertools
import os
import re
import signal
import subprocess
import threading
import time

from tests.support import preloaded
from tests.tools.launch.engines.control_plane import unless_outdated
from tfdist_ext.testing import lab

_HOSTS_FILE_BYTES = 4096
_DISRUPTED = {"type": "DisruptionTarget", "status": "True", "reason": "DeletionByPodGC"}


def expand(text, values):
    """Replaces `$$` and `$(NAME)` as the API reference specifies for `command` and `env`."""
    return re.sub(
        r"\$\$|\$\(([^)]*)\)", lambda found: "$" if found[0] == "$$" else values.get(found[1], found[0]), text
    )


def variables(container, metadata, read_secret=lambda name, key: "secret"):
    """Returns the variables that the kubelet sets in a container of the pod with this metadata."""
    values = {}
    for entry in container["env"]:
        source = entry.get("valueFrom", {})
        if "fieldRef" in source:
            path = source["fieldRef"]["fieldPath"]
            field, key = re.fullmatch(r"metadata\.(\w+)(?:\['(.*)'\])?", path).groups()
            values[entry["name"]] = metadata.get(field, {}).get(key, "") if key else metadata[field]
        elif source:
            values[entry["name"]] = read_secret(**source["secretKeyRef"])
        else:
            values[entry["name"]] = expand(entry.get("value", ""), values)
    return values


class Pod:
    """A pod that was started.

    Attributes:
        task: Its task, such as `"worker:1"`.
        variables: Its environment.
        code: The exit code, or None while it runs.
        failed_liveness: Whether its liveness probe ended it.
    """

    def __init__(self, api, pod, host, environment, log):
        self._api, self._spec, self.host, self._log = api, pod["spec"], host, log
        about, self._container = pod["metadata"], pod["spec"]["containers"][0]
        self.name, self.labels, self.code, self.failed_liveness = about["name"], about["labels"], None, False
        index = about["annotations"]["batch.kubernetes.io/job-completion-index"]
        self.task = f"{self.labels['app.kubernetes.io/component']}:{index}"
        self._namespace = f"/api/v1/namespaces/{about['namespace']}"
        self._path = f"{self._namespace}/pods/{self.name}"
        self.variables = {**environment, **variables(self._container, about, self._read_secret)}
        self._kill_at, self._is_lost, self._process = None, False, None
        self._probe, self._num_failed_probes = None, 0
        self._probe_at = time.monotonic() + self._liveness.get("initialDelaySeconds", 0)

    @property
    def _liveness(self):
        return self._container.get("livenessProbe", {})

    @property
    def dns_name(self):
        return f"{self._spec['hostname']}.{self._spec.get('subdomain')}"

    @property
    def is_terminating(self):
        """Whether the pod has been sent SIGTERM."""
        return self._kill_at is not None

    @property
    def output(self):
        return self._log.read_text(errors="replace")

    def start(self):
        self.host.run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        # A cluster's DNS rejects an unknown name at once. The machine's name server is unreachable from the lab.
        lookups = self._log.with_suffix(".nsswitch")
        lookups.write_text("passwd: files\ngroup: files\nhosts: files\n")
        self.host.run("mount", "--bind", str(lookups), "/etc/nsswitch.conf")
        words = [*self._container["command"], *self._container.get("args", [])]
        with self._log.open("wb") as log:
            self._process = self._run([expand(word, self.variables) for word in words], log)
        self._started = _now()
        self._report("Running", {"running": {"startedAt": self._started}})

    def is_ready(self):
        """Runs the readiness probe."""
        return self._run(self._container["readinessProbe"]["exec"]["command"]).wait(120) == 0

    def signal(self, number):
        """Signals the program, as the kernel's OOM killer or a debugger would."""
        with contextlib.suppress(ProcessLookupError):
            os.kill(preloaded.pid_of(self._process.pid), number)

    def evict(self):
        """Evicts the pod with notice, as `kubectl drain` does."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": self.name}}
        self._api(f"{self._path}/eviction", "POST", eviction)

    def lose(self, *, silently=False):
        """Removes the pod without notice, as when its node is deleted. If `silently`, no connection is closed."""
        self._is_lost = True
        if silently:
            self.host.unplug()
        self.kill()

    def kill(self):
        for process in filter(None, (self._process, self._probe)):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def synchronize(self, pod):
        """Acts on the pod's current object, which is None if it was deleted by force."""
        about = pod["metadata"] if pod else {"deletionGracePeriodSeconds": 0}
        if self.code is None and (code := self._process.poll()) is not None:
            self._finish(128 - code if code < 0 else code)
        elif self.code is None:
            if "deletionGracePeriodSeconds" in about:
                self._terminate(about["deletionGracePeriodSeconds"])
            if self._kill_at is None:
                self._check_liveness()
            elif time.monotonic() > self._kill_at:
                self.kill()
        if self.code is not None and about.get("deletionGracePeriodSeconds"):
            self._delete()

    def _finish(self, code):
        self.kill()
        self.host.close()
        self.code = code
        if self._is_lost:
            # Nothing reports the container's exit.
            status = {"phase": "Failed", "conditions": [{**_DISRUPTED, "lastTransitionTime": _now()}]}
            with unless_outdated():
                self._api(f"{self._path}/status", "PATCH", {"status": status})
            self._delete()
        else:
            ended = {"exitCode": code, "startedAt": self._started, "finishedAt": _now()}
            self._report("Failed" if code else "Succeeded", {"terminated": ended})

    def _terminate(self, grace_seconds):
        if self._kill_at is None:
            self._process.terminate()
            self._kill_at = time.monotonic() + grace_seconds

    def _check_liveness(self):
        probe = self._liveness
        if self._probe is None and probe and time.monotonic() >= self._probe_at:
            self._probe_at = time.monotonic() + probe["periodSeconds"]
            self._probe = self._run([expand(word, {}) for word in probe["exec"]["command"]])
        elif self._probe is not None and (code := self._probe.poll()) is not None:
            self._probe, self._num_failed_probes = None, self._num_failed_probes + 1 if code else 0
            if self._num_failed_probes >= probe["failureThreshold"]:
                self.failed_liveness = True
                self._terminate({**self._spec, **probe}["terminationGracePeriodSeconds"])

    def _run(self, command, output=subprocess.DEVNULL):
        return subprocess.Popen(
            self.host.command(command), env=self.variables, stdin=subprocess.DEVNULL, stdout=output,
            stderr=output, start_new_session=True,
        )  # fmt: skip

    def _report(self, phase, state):
        container = {
            "name": self._container["name"], "image": self._container["image"], "imageID": "",
            "ready": phase == "Running", "restartCount": 0, "state": state,
        }  # fmt: skip
        status = {"phase": phase, "containerStatuses": [container]}
        with unless_outdated():
            self._api(f"{self._path}/status", "PATCH", {"status": status})

    def _delete(self):
        with unless_outdated():
            self._api(f"{self._path}?gracePeriodSeconds=0", "DELETE")

    def _read_secret(self, name, key):
        return base64.b64decode(self._api(f"{self._namespace}/secrets/{name}")["data"][key]).decode()


class Network:
    """Creates lab hosts with unused addresses, on the subnet of an existing one."""

    def __init__(self, first_host):
        self._router, self._indices = first_host._router, itertools.count(1)
        self._lock = threading.Lock()

    def add_host(self, name, hosts_file):
        with self._lock:
            # A test's first pods have ended long before their addresses are used again.
            index = next(self._indices) % 249 + 1
        return lab.Host(name, index, 0, self._router, str(hosts_file))


class Kubelet:
    """Runs the pods of one namespace.

    Args:
        api: `ControlPlane.api`.
        namespace: The namespace.
        network: A `Network`.
        folder: An empty folder for the output of the pods.
        environment: The variables that the image sets.

    Attributes:
        pods: Every `Pod` so far, by UID, in the order of their start.
        can_schedule: A function of a task's name. The task's new pods stay pending while it returns False.
    """

    def __init__(self, api, namespace, network, folder, environment):
        self._api, self._path, self._network = api, f"/api/v1/namespaces/{namespace}", network
        self._folder, self._environment, self._hosts_file = folder, environment, folder / "hosts"
        self.pods, self.can_schedule, self._published = {}, lambda task: True, None
        self._hosts_file.touch()
        self._publish_names()

    def synchronize(self):
        """Starts, probes, stops and reports pods."""
        found = {pod["metadata"]["uid"]: pod for pod in self._api(f"{self._path}/pods")["items"]}
        for uid, pod in list(self.pods.items()):
            if pod.code is None or uid in found:
                pod.synchronize(found.get(uid))
        new = {}
        for uid, pod in found.items():
            if uid not in self.pods and self._is_startable(pod):
                with unless_outdated():
                    new[uid] = self._bind(pod)
        self._publish_names(new.values())
        for uid, pod in new.items():
            pod.start()
            self.pods = {**self.pods, uid: pod}

    def close(self):
        for pod in self.pods.values():
            if pod.code is None:
                pod.kill()
                pod.host.close()

    def _is_startable(self, pod):
        about = pod["metadata"]
        index = about["annotations"]["batch.kubernetes.io/job-completion-index"]
        task = f"{about['labels']['app.kubernetes.io/component']}:{index}"
        return "deletionTimestamp" not in about and self.can_schedule(task)

    def _bind(self, pod):
        name = pod["metadata"]["name"]
        binding = {"metadata": {"name": name}, "target": {"name": "node"}}
        self._api(f"{self._path}/pods/{name}/binding", "POST", binding)
        host = self._network.add_host(pod["spec"]["hostname"], self._hosts_file)
        return Pod(self._api, pod, host, self._environment, self._folder / f"{name}.log")

    def _publish_names(self, new=()):
        running = [pod for pod in (*self.pods.values(), *new) if pod.code is None]
        if running == self._published:
            return
        self._published, lines = running, ["127.0.0.1 localhost"]
        for service in self._api(f"{self._path}/services")["items"]:
            spec = service["spec"]
            if spec["clusterIP"] == "None" and spec.get("publishNotReadyAddresses"):
                lines += [
                    f"{pod.host.address} {pod.dns_name} {pod.host.name}"
                    for pod in running
                    if pod.dns_name.endswith(f".{service['metadata']['name']}")
                    and spec["selector"].items() <= pod.labels.items()
                ]
        # One write of a fixed size, so that a reader never finds the file empty.
        with self._hosts_file.open("r+") as file:
            file.write("\n".join(lines).ljust(_HOSTS_FILE_BYTES - 1) + "\n")


def _now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
