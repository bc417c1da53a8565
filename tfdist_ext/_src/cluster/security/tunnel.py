"""Starts and controls the TLS proxy of a task whose traffic is protected. See `tunnel_proxy`."""

from __future__ import annotations

import base64
import contextlib
import ctypes
import datetime
import hashlib
import os
import secrets
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from http import HTTPStatus

from absl import logging

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import is_loopback, split_address
from tfdist_ext._src.cluster.host.ports import ReservedPorts, socket_of_both_families
from tfdist_ext._src.cluster.security import tunnel_proxy

_START_SECONDS = 60.0
_COMMAND_SECONDS = 5.0
_PROXY_OPTION = "grpc.http_proxy="
_MFD_CLOEXEC = 1  # From <sys/mman.h>.

# The tunnel of this process, set by `protection.start`.
current: Tunnel | None = None


def credentials(secret: str) -> bytes:
    """Returns the Ed25519 key and self-signed certificate that every holder of `secret` derives, as PEM."""
    from cryptography import x509
    from cryptography.hazmat.primitives import serialization
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    # The salt is constant because tasks cannot communicate yet. It differs from that of the CURVE key.
    seed = hashlib.scrypt(os.fsencode(secret), salt=b"tfdist_ext tls key 1", n=2**14, r=8, p=1, dklen=32)
    key = Ed25519PrivateKey.from_private_bytes(seed)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "tfdist_ext")])
    certificate = x509.CertificateBuilder(
        issuer_name=name,
        subject_name=name,
        public_key=key.public_key(),
        serial_number=1,
        not_valid_before=datetime.datetime(1970, 1, 1),
        not_valid_after=datetime.datetime(9999, 12, 31),
    ).sign(key, None)
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return private + certificate.public_bytes(pem)


class Tunnel:
    """The proxy process of one task. If either process ends, so does the other.

    Args:
        task: Name of the task, for messages.
        address: The task's address. The proxy takes its port, which refuses connections until `listen`.
        addresses: All addresses of the cluster. If all are loopback, the proxy listens on loopback only.
        secret: The cluster secret.
        awaited: The addresses of the tasks that cannot be replaced.
        outage_seconds: For how long the job waits for one of those. Connections to them outlast such an outage.

    Attributes:
        process: The proxy.
        server_port: A free port for TensorFlow's server.
        url: The HTTP proxy through which gRPC channels reach other tasks. It contains a password.
    """

    def __init__(
        self,
        task: str,
        address: str,
        addresses: Sequence[str],
        secret: str,
        awaited: Sequence[str] = (),
        outage_seconds: float = environment.PATIENCE_SECONDS,
    ):
        self._task, self._is_closed = task, False
        login = f"task:{secrets.token_hex(16)}"
        self._authorization = f"Basic {base64.b64encode(login.encode()).decode()}"
        with (
            socket_of_both_families() as public,
            socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN) as local,
            open(_memory_file(), "wb", buffering=0) as pem,
        ):
            if all(map(is_loopback, addresses)):
                with contextlib.suppress(
                    PermissionError
                ):  # Before Linux 5.7. TLS still refuses every stranger.
                    public.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
            try:
                public.bind(("", split_address(address)[1]))
            except OSError as error:
                raise OSError(
                    error.errno,
                    f"Task {task} cannot listen at {address} ({error.strerror}). Stop the process that uses the "
                    "port, or choose another one in the TF_CONFIG of every task",
                ) from None
            pem.write(credentials(secret))
            self._local = local.getsockname()
            descriptors = [pem.fileno(), local.fileno(), public.fileno()]
            # A bare descriptor stays open during interpreter shutdown, when TensorFlow still makes calls.
            lifeline, self._lifeline = os.pipe()
            os.write(self._lifeline, f"{self._authorization}\n".encode())  # Other users can read arguments.
            self.process = subprocess.Popen(
                [
                    sys.executable,
                    "-I",
                    "-S",
                    tunnel_proxy.__file__,
                    task,
                    *map(str, [os.getpid(), *descriptors, outage_seconds]),
                    *awaited,
                ],
                stdin=lifeline,
                stdout=subprocess.DEVNULL,
                pass_fds=descriptors,
            )
            os.close(lifeline)
        self.url = f"http://{login}@127.0.0.1:{self._local[1]}"
        self.server_port = _free_port({split_address(one)[1] for one in addresses})
        threading.Thread(target=self._exit_with_proxy, name="tfdist_ext-tunnel", daemon=True).start()

    def route_tensorflow(self) -> None:
        """Sends the channels of TensorFlow's distributed runtime through the proxy. Call it before the first one."""
        # Unlike `grpc_proxy`, this variable does not affect other gRPC clients, such as the tf.data service.
        options = (environment.variable("TF_GRPC_DEFAULT_OPTIONS") or "").split(",")
        kept = [option for option in options if option and not option.startswith(_PROXY_OPTION)]
        environment.set_variable("TF_GRPC_DEFAULT_OPTIONS", ",".join([*kept, f'{_PROXY_OPTION}"{self.url}"']))
        # gRPC would bypass the proxy for the hosts in this list or, if it is unset, in `no_proxy`.
        environment.set_variable("no_grpc_proxy", "")

    def connect(
        self, address: str, timeout_seconds: float
    ) -> contextlib.AbstractContextManager[socket.socket]:
        """Opens a connection to the server of another task.

        Raises:
            PermissionError: The task has another secret.
            OSError: The connection failed for another reason.
        """
        return self._request("CONNECT", address, timeout_seconds)

    def listen(self) -> None:
        """Opens the task's port, if it is not open yet."""
        with self._request("LISTEN", str(self.server_port), _START_SECONDS):
            pass

    def hang_up(self, address: str) -> None:
        """Cuts the task's connections to an address."""
        with contextlib.suppress(OSError), self._request("HANGUP", address, _COMMAND_SECONDS):
            pass

    def close(self) -> None:
        """Ends the proxy without ending this process."""
        self._is_closed = True
        self.process.kill()
        self.process.wait(_COMMAND_SECONDS)
        os.close(self._lifeline)

    @contextlib.contextmanager
    def _request(self, method: str, target: str, timeout_seconds: float) -> Iterator[socket.socket]:
        with socket.create_connection(self._local, timeout_seconds) as connection:
            header = f"Proxy-Authorization: {self._authorization}"
            connection.sendall(f"{method} {target} HTTP/1.0\r\n{header}\r\n\r\n".encode())
            # Unbuffered, because the other task's first bytes may follow the reply.
            with connection.makefile("rb", buffering=0) as reply:
                status = reply.readline().split()[1:2]
                reply.readline()
            if status == [b"%d" % HTTPStatus.FORBIDDEN]:
                raise PermissionError(f"{target} has another cluster secret.")
            if status != [b"%d" % HTTPStatus.OK]:
                raise ConnectionError(f"The TLS proxy of {self._task} failed to {method} {target}.")
            yield connection

    def _exit_with_proxy(self) -> None:
        code = self.process.wait()
        if not self._is_closed:
            logging.error(
                "The TLS proxy of %s ended with exit code %d, so the task is unreachable and exits. Restart it.",
                self._task,
                code,
            )
            process_exit.exit_now(1, flushes=False)


def _memory_file() -> int:
    """Returns the descriptor of a new file in memory. conda's Python is built without `os.memfd_create`."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"credentials", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(
            ctypes.get_errno(), f"Cannot create a file in memory: {os.strerror(ctypes.get_errno())}"
        )
    return descriptor


def _free_port(excluded: set[int]) -> int:
    """Returns a free port that no task of the cluster will claim later."""
    while True:
        reserved = ReservedPorts(1)
        reserved.release()
        if reserved.ports[0] not in excluded:
            return reserved.ports[0]
