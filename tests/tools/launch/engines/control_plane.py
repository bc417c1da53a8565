"""Kubernetes' API server and Job controller, which listen on the loopback interface of a lab host.

The programs come from conda-forge's `kubernetes-server`, `kubernetes-client` and `etcd`.
"""

import concurrent.futures
import contextlib
import http.client
import json
import os
import secrets
import shutil
import ssl
import subprocess
import time

from tfdist_ext.testing import lab

_PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
_PORT = 6443


def why_not():
    """Returns the missing prerequisite, or None."""
    if missing := [program for program in _PROGRAMS if shutil.which(program) is None]:
        return f"Not installed: {', '.join(missing)}. `.ci/full kubernetes` installs Kubernetes' programs."
    return lab.why_not()


def wait_until(condition, describe, timeout_seconds=180.0):
    """Returns the first true result of `condition`. `describe` returns the message for a timeout."""
    deadline = time.monotonic() + timeout_seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"After {timeout_seconds:.0f} s: {describe()}")
        time.sleep(0.2)
    return result


class ApiError(Exception):
    """The API server rejected a request."""

    def __init__(self, status, message):
        super().__init__(f"{status}: {message}")
        self.status = status


@contextlib.contextmanager
def unless_outdated():
    """Ignores a request for an object that was deleted or changed since it was read."""
    try:
        yield
    except ApiError as error:
        if error.status not in (404, 409):
            raise


class ControlPlane:
    """A control plane without nodes.

    Args:
        host: The `lab.Host` on which it runs.
        folder: An empty folder for its data and logs.
    """

    def __init__(self, host, folder):
        self._host, self._folder, self._token = host, folder, secrets.token_hex(16)
        self._connection = None
        with contextlib.ExitStack() as self._stack:
            # Only this thread enters the host's network.
            self._client = self._stack.enter_context(
                concurrent.futures.ThreadPoolExecutor(1, initializer=lab.enter, initargs=(host.pid,))
            )
            self._start_all()
            self._stack = self._stack.pop_all()

    def close(self):
        self._stack.close()

    def api(self, path, method="GET", body=None):
        """Returns the decoded response to a request, or raises `ApiError`."""
        return self._client.submit(self._request, path, method, body).result()

    def environment(self):
        """Returns the variables with which `kubectl` on the host reaches this API server."""
        return {"KUBECONFIG": str(self._folder / "config"), "KUBECACHEDIR": str(self._folder / "cache")}

    def kubectl(self, *arguments, text=None, check=True):
        """Runs `kubectl` with `text` as its input."""
        done = subprocess.run(
            self._host.command(["kubectl", *arguments]), env={"PATH": os.environ["PATH"], **self.environment()},
            input=text, capture_output=True, encoding="utf-8", timeout=120, check=False,
        )  # fmt: skip
        assert not (check and done.returncode), done.stderr
        return done

    def _request(self, path, method, body):
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        for is_retry in (False, True):
            try:
                self._connection.request(method, path, body and json.dumps(body), headers)
                response = self._connection.getresponse()
                break
            except (ConnectionError, ssl.SSLEOFError):
                # The server closes idle connections.
                self._connection.close()
                if is_retry:
                    raise
        text = response.read().decode()
        if response.status >= 400:
            raise ApiError(response.status, text)
        return json.loads(text)

    def _start_all(self):
        folder, etcd = self._folder, "http://127.0.0.1:2379"
        certificate = folder / "certificates/apiserver.crt"
        subprocess.run(["openssl", "genrsa", "-out", folder / "key", "2048"], check=True, capture_output=True)
        (folder / "tokens").write_text(f"{self._token},admin,admin,system:masters\n")
        server = {"server": f"https://127.0.0.1:{_PORT}", "certificate-authority": str(certificate)}
        configuration = {
            "apiVersion": "v1", "kind": "Config", "current-context": "lab",
            "clusters": [{"name": "lab", "cluster": server}],
            "users": [{"name": "lab", "user": {"token": self._token}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
        }  # fmt: skip
        (folder / "config").write_text(json.dumps(configuration))
        self._start(
            "etcd", f"--data-dir={folder}/etcd", f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}", "--listen-peer-urls=http://127.0.0.1:2380",
        )  # fmt: skip
        self._start(
            "kube-apiserver", f"--etcd-servers={etcd}", "--bind-address=127.0.0.1", f"--secure-port={_PORT}",
            f"--advertise-address={self._host.address}", f"--cert-dir={certificate.parent}",
            f"--token-auth-file={folder}/tokens", "--authorization-mode=RBAC", "--service-account-issuer=lab",
            f"--service-account-key-file={folder}/key", f"--service-account-signing-key-file={folder}/key",
            "--service-cluster-ip-range=10.78.0.0/24",
        )  # fmt: skip
        wait_until(lambda: not self.kubectl("get", "--raw=/readyz", check=False).returncode, self._logs)
        context = ssl.create_default_context(cafile=certificate)
        self._connection = http.client.HTTPSConnection("127.0.0.1", _PORT, timeout=120, context=context)
        self._stack.callback(self._connection.close)
        self._start(
            "kube-controller-manager", f"--kubeconfig={folder}/config", "--secure-port=0", "--leader-elect=false",
            "--controllers=job,garbagecollector,serviceaccount,resourcequota",
        )  # fmt: skip
        wait_until(lambda: self.api("/api/v1/namespaces/default/serviceaccounts")["items"], self._logs)

    def _start(self, *command):
        with (self._folder / f"{command[0]}.log").open("wb") as log:
            daemon = subprocess.Popen(
                self._host.command(command), stdout=log, stderr=log, env={"PATH": os.environ["PATH"]}
            )
        self._stack.callback(daemon.wait)
        self._stack.callback(daemon.kill)

    def _logs(self):
        return "\n".join(f"== {path.name}\n{path.read_text()[-2000:]}" for path in self._folder.glob("*.log"))
