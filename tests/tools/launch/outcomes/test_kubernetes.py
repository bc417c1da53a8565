"""The table of outcomes under Kubernetes' Job controller, as plain Jobs and as a JobSet."""

import concurrent.futures
import contextlib
import json

import pytest

from tests.support import preloaded
from tests.tools.launch.engines import control_plane
from tests.tools.launch.engines.kubernetes_cluster import KubernetesCluster
from tests.tools.launch.outcomes import table

pytestmark = [pytest.mark.processes, pytest.mark.lab, pytest.mark.kubernetes, pytest.mark.full]
# A row mostly waits for Kubernetes to replace a pod.
_ROWS_AT_ONCE = 3


class KubernetesJob(table.Job):
    sees_lost_nodes = True

    def __init__(self, folder, namespace, kind, row):
        super().__init__(folder)
        self._namespace, self._kind = namespace, kind
        # The servers give up a frozen chief after 30 s. A new chief that connected just then would restart once more.
        self._frozen_seconds = 40 if row.victim == "chief:0" else 10

    def submit(self, flags, max_restarts, command):
        template = self.folder / "pod.yaml"
        probe = {"periodSeconds": 1, "failureThreshold": self._frozen_seconds}
        template.write_text(json.dumps({"spec": {"containers": [{"name": "main", "livenessProbe": probe}]}}))
        self._namespace.apply(
            "--kind", self._kind, *flags, "--max-restarts", str(max_restarts), "--grace-seconds", "20",
            "--volume", f"claim:{self.folder}", "--pod-template", str(template), "--", *command,
        )  # fmt: skip

    def has_succeeded(self):
        if not self._namespace.has_ended():
            return None
        return set(self._namespace.states().values()) == {"Complete"}

    def log(self):
        return self._namespace.describe()

    def close(self):
        """The namespace ends its pods."""

    def evict(self, task):
        pod = self._namespace.pod(task)
        pod.evict()
        self.wait_until(lambda: pod.is_terminating)

    def lose(self, task):
        self._namespace.pod(task).lose(silently=True)


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    """Starts the selected rows on one control plane. Returns a future for each kind and row."""
    if reason := control_plane.why_not():
        pytest.skip(reason)

    def check(kind, row, folder):
        with cluster.namespace() as namespace:
            return table.check(row, KubernetesJob(folder, namespace, kind, row))

    selected = [item.callspec.params for item in request.session.items if item.path == request.path]
    with contextlib.ExitStack() as stack:
        stack.enter_context(preloaded.everywhere())
        cluster = stack.enter_context(KubernetesCluster())
        pool = concurrent.futures.ThreadPoolExecutor(_ROWS_AT_ONCE)
        stack.callback(pool.shutdown, cancel_futures=True)
        yield {
            (one["kind"], one["row"]): pool.submit(check, **one, folder=tmp_path_factory.mktemp("job"))
            for one in selected
        }


@pytest.mark.parametrize("row", table.ROWS, ids=str)
@pytest.mark.parametrize("kind", ["job", "jobset"])
def test_outcome(kind, row, results, record_property):
    record_property("seconds", results[kind, row].result())
