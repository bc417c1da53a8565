"""A Kubernetes cluster for tests: the real control plane, with stand-ins for the nodes and for JobSet's controller.

    with KubernetesCluster() as cluster, cluster.namespace() as job:
        job.apply("--workers", "2", "--", "python", "train.py")
        job.wait_for("step 10", "worker:0")
        job.pod("worker:1").evict()
        assert job.wait() == {"train-worker": "Complete"}

Several namespaces can run at once, from different threads.
"""

import contextlib
import itertools
import os
import pathlib
import subprocess
import sys
import tempfile
import threading

from tests.tools.launch.engines import jobset_controller
from tests.tools.launch.engines.control_plane import ControlPlane, wait_until
from tests.tools.launch.engines.kubelet import Kubelet, Network
from tfdist_ext.testing import lab

# The variables of this process that every pod inherits.
_INHERITED = ("PRELOADED_PYTHON", "PYTHONPATH")
_IMAGE = {"TF_NUM_INTRAOP_THREADS": "1", "TF_CPP_MIN_LOG_LEVEL": "3"}
_PATH = os.pathsep.join([str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])


class KubernetesCluster:
    """Starts the control plane; everything ends with the `with`.

    Attributes:
        api: `ControlPlane.api`.
        kubectl: `ControlPlane.kubectl`.
    """

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            self.folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kubernetes")))
            (self._host,) = stack.enter_context(lab.Lab(["control"])).hosts
            self._plane = stack.enter_context(contextlib.closing(ControlPlane(self._host, self.folder)))
            self.api, self.kubectl = self._plane.api, self._plane.kubectl
            self.network, self._numbers = Network(self._host), itertools.count()
            jobset_controller.install(self._plane)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception):
        self._stack.close()

    def namespace(self, **variables):
        """Returns a new `Namespace`, whose pods have these variables from their image."""
        return Namespace(self, f"test-{next(self._numbers)}", variables)

    def run(self, *command, **options):
        """Runs a command as a user whose `kubectl` is configured for this cluster."""
        variables = {"PATH": _PATH, "HOME": str(self.folder), **self._plane.environment()}
        return subprocess.run(
            self._host.command(command), env=variables | options.pop("env", {}), capture_output=True,
            encoding="utf-8", timeout=120, check=False, **options,
        )  # fmt: skip


class Namespace:
    """A namespace that enforces the `restricted` pod security level, and runs its pods until the `with` ends.

    Attributes:
        name: Its name.
        kubelet: Its `Kubelet`.
    """

    def __init__(self, cluster, name, variables):
        self._cluster, self.name, self._api = cluster, name, cluster.api
        inherited = {key: os.environ[key] for key in _INHERITED if key in os.environ}
        image = {"PATH": _PATH, **_IMAGE, **inherited, **variables}
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self._api("/api/v1/namespaces", "POST", {"metadata": {"name": name, "labels": labels}})
        wait_until(lambda: self.get("serviceaccounts"), lambda: "no service account")
        (cluster.folder / name).mkdir()
        self.kubelet = Kubelet(self._api, name, cluster.network, cluster.folder / name, image)
        self._stop, self._error = threading.Event(), None
        self._thread = threading.Thread(target=self._synchronize, daemon=True)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *exception):
        self._stop.set()
        self._thread.join()
        self.kubelet.close()
        if self._error is not None:
            raise self._error

    def manifest(self, *arguments):
        """Returns the output of `tfdist-ext manifest kubernetes`."""
        done = self._cluster.run("tfdist-ext", "manifest", "kubernetes", "--image", "train", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def apply(self, *arguments):
        """Applies the manifest for these arguments, and returns kubectl's output."""
        return self.kubectl("apply", "-f", "-", text=self.manifest(*arguments)).stdout

    def kubectl(self, *arguments, **options):
        return self._cluster.kubectl("--namespace", self.name, *arguments, **options)

    def get(self, resource):
        """Returns the objects of a resource, such as `"pods"`."""
        if resource == "jobsets":
            return self._api(jobset_controller.path(self.name))["items"]
        group = "apis/batch/v1" if resource == "jobs" else "api/v1"
        return self._api(f"/{group}/namespaces/{self.name}/{resource}")["items"]

    def pods(self, task=None):
        """Returns the pods that a task, or any task, has had so far."""
        return [pod for pod in self.kubelet.pods.values() if task in (None, pod.task)]

    def pod(self, task):
        """Waits until a task has a running pod, and returns it."""
        return self.until(lambda: [pod for pod in self.pods(task) if pod.code is None])[-1]

    def codes(self):
        """Returns the exit codes of each task's pods, with None for one that runs."""
        return {task: [pod.code for pod in self.pods(task)] for task in sorted(p.task for p in self.pods())}

    def output(self, task=None):
        return "".join(pod.output for pod in self.pods(task))

    def states(self):
        """Returns `Complete`, `Failed` or `Active` for the JobSet, or else for each Job."""
        for jobset in self.get("jobsets"):
            state = jobset.get("status", {}).get("terminalState", "Active")
            return {jobset["metadata"]["name"]: state.replace("Completed", "Complete")}
        return {
            job["metadata"]["name"]: next(
                (kind for kind in ("Complete", "Failed") if jobset_controller.condition(job, kind)), "Active"
            )
            for job in self.get("jobs")
        }

    def has_ended(self):
        """Returns whether nothing is active, and no pod runs."""
        if self._error is not None:
            raise self._error
        return "Active" not in self.states().values() and all(pod.code is not None for pod in self.pods())

    def wait(self, timeout_seconds=300.0):
        """Waits until the job has ended, and returns `states`."""
        self.until(self.has_ended, timeout_seconds)
        return self.states()

    def wait_for(self, text, task=None):
        """Waits until a task, or any task, has printed a text."""
        self.until(lambda: text in self.output(task))

    def until(self, condition, timeout_seconds=180.0):
        """Returns the first true result of a function, or fails with the state and output of the pods."""
        result = wait_until(lambda: self._error or condition(), self.describe, timeout_seconds)
        if self._error is not None:
            raise self._error
        return result

    def describe(self):
        logs = (f"== {pod.name}, exit code {pod.code}\n{pod.output[-2000:]}" for pod in self.pods())
        return "\n".join([f"{self.states()} {self.codes()}", *logs])

    def _synchronize(self):
        try:
            while not self._stop.wait(0.25):
                jobset_controller.synchronize(self._api, self.name)
                self.kubelet.synchronize()
        except Exception as error:
            self._error = error
