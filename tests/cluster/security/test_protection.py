"""Protected traffic between real proxies, with a plain TCP server in place of TensorFlow's."""

import concurrent.futures
import contextlib
import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from unittest import mock

import grpc
import pytest

from tfdist_ext import errors
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import split_address
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.security import listeners, protection, tunnel, tunnel_proxy
from tfdist_ext._src.cluster.servers.reachability import (
    Listening,
    answers,
    hang_up,
    how_it_listens,
    listening,
)
from tfdist_ext._src.tools.launch.commands import run
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = [pytest.mark.quick, pytest.mark.processes]
SECRET, OTHER_SECRET = "the secret of this cluster", "the secret of another one"
DEADLINE_SECONDS = 30.0
SETTINGS_FRAME = b"\0\0\0\x04\0\0\0\0\0"
PS = Task("ps", 0)


@pytest.fixture
def stack():
    with contextlib.ExitStack() as opened, mock.patch.dict(os.environ), mock.patch.object(tunnel, "current"):
        tunnel.current = None
        yield opened
        if tunnel.current is not None:
            tunnel.current.close()


def free_address():
    reserved = ReservedPorts(1)
    reserved.release()
    return f"127.0.0.1:{reserved.ports[0]}"


def server_at(stack, port):
    server = stack.enter_context(socket.create_server(("127.0.0.1", port)))
    server.settimeout(DEADLINE_SECONDS)
    return server


def protected_ps(stack, secret=SECRET):
    """Returns the address, the server and the tunnel of a protected task."""
    address = free_address()
    proxy = tunnel.Tunnel("ps:0", address, [address], secret)
    stack.callback(proxy.close)
    server = server_at(stack, proxy.server_port)
    proxy.listen()
    return address, server, proxy


def start_chief(ps_address, secret=SECRET, timeout_seconds=DEADLINE_SECONDS, peers=()):
    jobs = {"chief": [free_address()], "ps": [ps_address]}
    protection.start(
        ClusterSpecification.from_jobs(jobs, task=Task("chief", 0)), secret, peers, timeout_seconds
    )
    return jobs["chief"][0]


def connect(stack, address, server):
    """Returns both ends of a connection from the chief to a server."""
    near = stack.enter_context(tunnel.current.connect(address, DEADLINE_SECONDS))
    far = stack.enter_context(server.accept()[0])
    far.settimeout(DEADLINE_SECONDS)
    return near, far


def greet(server, times):
    for _ in range(times):
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(SETTINGS_FRAME)


def assert_no_connection(server):
    server.setblocking(False)
    with pytest.raises(BlockingIOError):
        server.accept()


def cluster_with(**jobs):
    jobs = {"chief": ["127.0.0.1:1"], "ps": ["localhost:2"], "worker": ["[::1]:3"], **jobs}
    return ClusterSpecification.from_jobs(jobs, task=PS)


LOCAL, REMOTE = cluster_with(evaluator=["trainer.invalid:4"]), cluster_with(worker=["trainer.invalid:3"])


def test_arguments_take_precedence_over_the_environment(monkeypatch):
    monkeypatch.setenv(environment.CLUSTER_SECRET, SECRET)
    monkeypatch.delenv(environment.PROTECT_TRAFFIC, raising=False)
    assert protection.required_secret(LOCAL, None, OTHER_SECRET) is None
    assert protection.required_secret(LOCAL, True, OTHER_SECRET) == OTHER_SECRET
    monkeypatch.setenv(environment.PROTECT_TRAFFIC, "1")
    assert protection.required_secret(LOCAL, None, None) == SECRET
    assert protection.required_secret(REMOTE, False, None) is None


def test_traffic_beyond_loopback_is_protected_unless_the_network_is_trusted(monkeypatch):
    for name in (environment.CLUSTER_SECRET, environment.TRUSTED_NETWORK):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv(environment.PROTECT_TRAFFIC, "0")
    with pytest.raises(
        errors.AuthenticationError, match="trainer.invalid:3 leaves loopback.*TRUSTED_NETWORK=1"
    ):
        protection.required_secret(REMOTE, None, None)
    assert protection.required_secret(REMOTE, None, SECRET) == SECRET
    monkeypatch.setenv(environment.TRUSTED_NETWORK, "1")
    assert protection.required_secret(REMOTE, None, SECRET) is None
    assert protection.required_secret(REMOTE, True, SECRET) == SECRET


def test_one_host_can_be_declared_trusted():
    launcher = [sys.executable, "-m", "tfdist_ext", "run", "--trusted-network"]
    task = ["sh", "-c", f'test "${environment.TRUSTED_NETWORK}" = 1']
    subprocess.run([*launcher, "--", *task], stdin=subprocess.DEVNULL, check=True, timeout=120)


def test_unusable_settings_name_the_fix(monkeypatch, capsys):
    monkeypatch.delenv(environment.CLUSTER_SECRET, raising=False)
    with pytest.raises(errors.AuthenticationError, match="none is set. Give every task the same TFDIST_EXT_"):
        protection.required_secret(LOCAL, True, None)
    with pytest.raises(ValueError, match="has 5 characters, but must have at least 16"):
        protection.required_secret(LOCAL, True, "short")
    with mock.patch("sys.platform", "darwin"), pytest.raises(ValueError, match="requires Linux"):
        protection.required_secret(LOCAL, True, SECRET)
    with pytest.raises(SystemExit):
        run.main(["--protect-traffic", "--", "true"])
    assert "add --ps" in capsys.readouterr().err


def test_large_messages_cross_in_both_directions_at_once_and_a_close_follows_them(stack):
    address, server, _ = protected_ps(stack)
    start_chief(address)
    near, far = connect(stack, address, server)
    # More than the buffers on the way hold, so that both proxies have to wait.
    there, back = os.urandom(24 << 20), os.urandom(24 << 20)
    with concurrent.futures.ThreadPoolExecutor() as pool, near.makefile("rb") as at_near:
        sent = [pool.submit(near.sendall, there), pool.submit(far.sendall, back)]
        with far.makefile("rb") as at_far:
            assert at_far.read(len(there)) == there
        assert at_near.read(len(back)) == back
        assert [future.result() for future in sent] == [None, None]
        far.sendall(b"last")
        far.close()
        assert at_near.read() == b"last"


def test_the_wire_carries_no_plain_text_and_a_changed_byte_ends_the_connection(stack):
    address, server, _ = protected_ps(stack)
    wire = server_at(stack, 0)
    start_chief(address)
    seen = []

    def forward(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                seen.append(data)
                # Only the last message is this long.
                target.sendall(data[:-1] + bytes([data[-1] ^ 1]) if len(data) > 5000 else data)
            target.shutdown(socket.SHUT_RDWR)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        ends = pool.submit(connect, stack, f"127.0.0.1:{wire.getsockname()[1]}", server)
        with wire.accept()[0] as one, socket.create_connection(split_address(address)) as other:
            for source, target in ((one, other), (other, one)):
                source.settimeout(DEADLINE_SECONDS)
                pool.submit(forward, source, target)
            near, far = ends.result()
            near.sendall(b"a gradient")
            assert far.recv(100) == b"a gradient"
            near.sendall(bytes(8000))
            assert far.recv(100) == near.recv(100) == b""
    assert seen and b"gradient" not in b"".join(seen)


@pytest.mark.parametrize("secret", [None, OTHER_SECRET])
def test_a_tls_client_without_the_secret_does_not_reach_the_server(stack, secret, tmp_path, capfd):
    address, server, _ = protected_ps(stack)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if secret is not None:
        (tmp_path / "pem").write_bytes(tunnel.credentials(secret))
        context.load_cert_chain(tmp_path / "pem")
    with context.wrap_socket(socket.create_connection(split_address(address), DEADLINE_SECONDS)) as client:
        assert client.version() == "TLSv1.3"
        with pytest.raises((ssl.SSLError, ConnectionResetError)):
            client.recv(1)
    logged, deadline = "", time.monotonic() + DEADLINE_SECONDS
    while "ps:0 rejected a connection from 127.0.0.1: TLS failed" not in logged:
        assert time.monotonic() < deadline, logged
        time.sleep(0.01)
        logged += capfd.readouterr().err
    assert_no_connection(server)


@pytest.mark.parametrize(
    ("secret", "error", "message"),
    [
        (OTHER_SECRET, errors.AuthenticationError, "ps:0 at .* has a different cluster secret than chief:0"),
        (None, errors.ConfigurationMismatchError, "is off for chief:0 but on for ps:0 at .* Give every task"),
    ],
)
def test_a_protected_peer_with_other_settings_is_named(stack, secret, error, message):
    address, server, _ = protected_ps(stack)
    with pytest.raises(error, match=message):
        start_chief(address, secret, peers=[PS])
    assert tunnel.current is None
    assert_no_connection(server)


def test_an_unprotected_peer_is_named(stack):
    server = server_at(stack, 0)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(greet, server, 2)
        with pytest.raises(errors.ConfigurationMismatchError, match="is on for chief:0 but off for ps:0"):
            start_chief(f"127.0.0.1:{server.getsockname()[1]}", peers=[PS])


@pytest.mark.parametrize("header", ["", "Proxy-Authorization: Basic dGFzazp3cm9uZw==\r\n"])
def test_the_local_port_of_the_proxy_needs_its_password(stack, header):
    address, server, proxy = protected_ps(stack)
    for request in (f"CONNECT {address}", f"HANGUP {address}", "LISTEN 1"):
        with socket.create_connection(proxy._local, DEADLINE_SECONDS) as other, other.makefile("rb") as reply:
            other.sendall(f"{request} HTTP/1.0\r\n{header}\r\n".encode())
            assert reply.read() == b"HTTP/1.0 407 Proxy Authentication Required\r\n\r\n"
    assert_no_connection(server)


def test_the_wait_for_a_handshake_ends(stack, monkeypatch):
    monkeypatch.setattr(protection, "_PROBE_SECONDS", 0.05)
    address = f"127.0.0.1:{server_at(stack, 0).getsockname()[1]}"
    with pytest.raises(
        errors.StartupTimeoutError, match=f"ps:0 at {address} did not complete a TLS handshake"
    ):
        start_chief(address, timeout_seconds=0.1, peers=[PS])


def test_probes_tell_running_stopped_and_dead_tasks_apart(stack):
    address, server, proxy = protected_ps(stack)
    start_chief(address)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        pool.submit(greet, server, 1)
        assert answers(address, DEADLINE_SECONDS)
    # The server no longer accepts, as when only the task is stopped. Then its proxy is stopped too.
    assert listening(address) and not answers(address, 0.1)
    proxy.process.send_signal(signal.SIGSTOP)
    assert listening(address) and not answers(address, 0.1)
    dead = free_address()
    assert how_it_listens(dead) is Listening.REFUSED and not answers(dead)


def test_the_proxy_starts_on_a_python_without_memfd_create(stack, monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    address, server, _ = protected_ps(stack)
    start_chief(address)
    near, far = connect(stack, address, server)
    near.sendall(b"x")
    assert far.recv(1) == b"x"


def test_grpc_reports_a_dead_task_as_a_failed_connection(stack):
    start_chief(dead := free_address())
    os.environ["no_grpc_proxy"] = ""
    with grpc.insecure_channel(dead, options=[("grpc.http_proxy", tunnel.current.url)]) as channel:
        with pytest.raises(grpc.RpcError) as caught:
            channel.unary_unary("/any/Method")(b"", timeout=DEADLINE_SECONDS)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert "reset by peer" in caught.value.details() and "HTTP proxy" not in caught.value.details()


def test_connections_between_proxies_have_keepalive_and_a_timeout_for_their_kind_of_task(stack, tmp_path):
    address, worker = protected_ps(stack)[0], protected_ps(stack)[0]
    (tmp_path / "pem").write_bytes(tunnel.credentials(SECRET))
    proxy = tunnel_proxy._Proxy("chief:0", str(tmp_path / "pem"), None, 100.0, [address], b"")
    seen = []
    with mock.patch.object(
        tunnel_proxy, "_relay", lambda _, remote: seen.append(options_of(remote.connection))
    ):
        for target in (address, worker):
            _, local = map(stack.enter_context, socket.socketpair())
            proxy._connect(local, target)
    # Each timeout is the outage plus one keepalive interval of 10 s.
    assert seen == [(1, 10, 110_000), (1, 10, 30_000)]


def options_of(connection):
    tcp = socket.IPPROTO_TCP
    names = (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE),
        (tcp, socket.TCP_KEEPIDLE),
        (tcp, socket.TCP_USER_TIMEOUT),
    )
    return tuple(connection.getsockopt(*name) for name in names)


def test_hang_up_cuts_only_the_connections_to_one_task(stack):
    (address, server, proxy), (other_address, other_server, _) = protected_ps(stack), protected_ps(stack)
    start_chief(address)
    (cut, _), (near, far) = connect(stack, address, server), connect(stack, other_address, other_server)
    proxy.process.send_signal(signal.SIGSTOP)
    hang_up(address)
    assert cut.recv(1) == b""
    near.sendall(b"x")
    assert far.recv(1) == b"x"


def test_the_port_opens_only_once_the_server_is_on_loopback(stack):
    os.environ.update(TF_GRPC_DEFAULT_OPTIONS='a=1,grpc.http_proxy="http://old"', no_grpc_proxy="127.0.0.1")
    own = start_chief(free_address())
    with pytest.raises(errors.AuthenticationError, match="may be open"):
        with listeners.starting([own], [own]):
            pass
    assert how_it_listens(own) is Listening.REFUSED
    with listeners.starting([own, "trainer.invalid:1"], [own]) as port:
        server = server_at(stack, port)
        listeners._redirect_listen()(server.fileno(), 1)
        assert how_it_listens(own) is Listening.REFUSED
    assert listening(own)
    assert server.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16) == b"lo\0"
    assert os.environ["TF_GRPC_DEFAULT_OPTIONS"] == f'a=1,grpc.http_proxy="{tunnel.current.url}"'
    assert os.environ["no_grpc_proxy"] == ""
    # TensorFlow's name for its own server.
    near, far = connect(stack, f"localhost:{port}", server)
    near.sendall(b"x")
    assert far.recv(1) == b"x"


TASK = """
import os, signal, sys
from tfdist_ext._src.cluster.security.tunnel import Tunnel
proxy = Tunnel("ps:0", sys.argv[1], sys.argv[1:], "a secret that is long enough")
proxy.listen()
if os.fork() == 0:  # Like a data loader, it inherits the task's descriptors and outlives it.
    sys.stdin.read()
    os._exit(0)
proxy.process.send_signal(signal.SIGTERM)
proxy.listen()
print(proxy.process.pid, flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize("victim", ["task", "proxy"])
def test_a_task_and_its_proxy_end_together(victim):
    address = free_address()
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([sys.executable, "-c", TASK, address], text=True, **pipes) as task:
        proxy = int(task.stdout.readline())
        assert listening(address)
        os.kill(task.pid if victim == "task" else proxy, signal.SIGKILL)
        assert task.wait(DEADLINE_SECONDS) == (-signal.SIGKILL if victim == "task" else 1)
        deadline = time.monotonic() + DEADLINE_SECONDS
        while how_it_listens(address) is not Listening.REFUSED:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        logged = task.communicate(timeout=DEADLINE_SECONDS)[1]
    assert ("The TLS proxy of ps:0 ended" in logged) == (victim == "proxy")
