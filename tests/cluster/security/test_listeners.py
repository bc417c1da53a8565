"""Servers of local clusters refuse other hosts and users, bypass proxies, and get their share of the GPUs."""

import contextlib
import errno
import os
import pwd
import select
import shutil
import socket
import subprocess
from unittest import mock

import pytest
import tensorflow as tf

from tfdist_ext import errors
from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import split_address
from tfdist_ext._src.cluster.host import gpus
from tfdist_ext._src.cluster.security import accept_guard, listeners
from tfdist_ext._src.cluster.servers import reachability, server
from tfdist_ext._src.cluster.servers.in_process import free_addresses
from tfdist_ext._src.tools.launch.jobs.plan import JobShape, plan_environments
from tfdist_ext.cluster import in_process

pytestmark = [pytest.mark.quick, pytest.mark.processes]
DEADLINE_SECONDS = 30.0
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="Only root can create a socket of another user.")
FAMILIES = [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET, "127.0.0.2")]
if socket.has_dualstack_ipv6():
    FAMILIES += [(socket.AF_INET6, "127.0.0.2")]
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        FAMILIES += [(socket.AF_INET6, "::1")]


def client(host, port, user=None):
    """Returns a connection whose socket belongs to `user`, or to this one."""
    opened = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    if user is not None:
        os.fchown(opened.fileno(), user, -1)
    opened.settimeout(DEADLINE_SECONDS)
    opened.connect((host, port))
    return opened


def is_served(address, user=None):
    """Returns whether a gRPC server greets a user."""
    with client(*split_address(address), user) as opened, contextlib.suppress(ConnectionError):
        opened.sendall(reachability._HTTP2_GREETING)
        return reachability.is_grpc(opened.recv(9, socket.MSG_WAITALL))
    return False


@pytest.fixture
def guard():
    try:
        return accept_guard.AcceptGuard()
    except OSError as error:
        pytest.skip(str(error))


@contextlib.contextmanager
def guarded(guard, family=socket.AF_INET):
    """Yields a port on loopback, and a function that accepts there."""
    with socket.create_server(("", 0), family=family, dualstack_ipv6=family == socket.AF_INET6) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        listener.setblocking(False)
        guard.guard(port := listener.getsockname()[1])

        def accept():
            assert select.select([listener], [], [], DEADLINE_SECONDS)[0]
            return guard.accept(listener)

        yield port, accept


@pytest.mark.skipif(not (shutil.which("as") and shutil.which("objcopy")), reason="Needs binutils.")
def test_the_machine_code_is_that_of_its_source(guard, tmp_path):
    source = "\n".join(line.partition("|")[2] for line in accept_guard.LISTING.splitlines())
    commands = "as -o guard.o && objcopy -O binary -j .text guard.o guard"
    text = f".intel_syntax noprefix\n{source}\n"
    subprocess.run(commands, input=text, text=True, shell=True, cwd=tmp_path, check=True, timeout=60)
    assert accept_guard.machine_code() == (tmp_path / "guard").read_bytes()


@pytest.mark.parametrize(("family", "host"), FAMILIES)
def test_the_guard_admits_only_the_user_of_the_port(guard, family, host):
    with guarded(guard, family) as (port, accept):
        before = len(os.listdir("/dev/fd"))
        with client(host, port) as own, accept() as accepted:
            assert accepted.getpeername()[1] == own.getsockname()[1]
        with mock.patch("os.geteuid", return_value=os.geteuid() + 1):
            guard.guard(port)
        with client(host, port) as other:
            assert accept() is None and other.recv(1) == b""
        assert len(os.listdir("/dev/fd")) <= before
        guard.guard(port, False)
        with client(host, port), accept():
            pass


@as_root
def test_the_guard_skips_other_users_and_clients_that_have_left(guard):
    with guarded(guard) as (port, accept):
        # The kernel attributes a closed socket to root.
        with client("127.0.0.1", port, user=1) as left:
            left.sendall(b"a request")
        with client("127.0.0.1", port, user=1), client("127.0.0.1", port) as own, accept() as accepted:
            assert accepted.getpeername() == own.getsockname()


def test_a_kernel_that_does_not_name_the_owner_is_detected(guard, monkeypatch):
    # A netlink protocol that does not exist.
    code = accept_guard.machine_code().replace(bytes.fromhex("ba04000000"), bytes.fromhex("ba7f000000"))
    monkeypatch.setattr(accept_guard, "machine_code", lambda: code)
    with pytest.raises(OSError, match="does not report who owns a socket"):
        accept_guard.AcceptGuard()


@as_root
def test_an_in_process_cluster_refuses_other_users(guard):
    cluster = in_process(1, 1).cluster_spec()
    for address in (cluster.task_address("worker", 0), cluster.task_address("ps", 0)):
        assert [is_served(address, user) for user in (None, 1, 65534, None)] == [True, False, False, True]


def test_a_socket_is_on_loopback_before_it_listens():
    listen = listeners._redirect_listen()
    with socket.socket() as opened, socket.socket() as bystander, mock.patch.dict(os.environ):
        for one in (opened, bystander):
            one.bind(("127.0.0.1", 0))
        own = [f"127.0.0.1:{opened.getsockname()[1]}"]
        with listeners.starting([*own, "localhost:1"], own):
            with mock.patch("os.dup", side_effect=OSError(errno.EMFILE, "")):
                assert listen(opened.fileno(), 1) == -1
            assert not opened.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
            assert listen(opened.fileno(), 1) == listen(bystander.fileno(), 1) == 0
            devices = [
                one.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16) for one in (opened, bystander)
            ]
    assert devices == [b"lo\0", b""]


def test_a_server_that_escapes_the_redirection_is_an_error():
    own = free_addresses(1)
    with pytest.raises(errors.AuthenticationError, match="may be open"), listeners.starting(own, own):
        pass
    with pytest.raises(OSError, match="does not import `no_such_function`"):
        compat.redirect_native_import("no_such_function", 0)


@pytest.mark.parametrize(
    ("missing", "can_bind", "users", "message"),
    [
        ("_redirect_accept", True, "", None),
        (
            "_redirect_accept",
            True,
            "`ada`",
            r"other users of this host \(cause\).* If you trust `ada`, pass --trusted",
        ),
        ("_redirect_accept", False, "", r"other hosts \(cause\).* --trusted-network"),
        ("_redirect_listen", True, "", r"other hosts \(cause\).* --trusted-network"),
    ],
)
def test_a_system_that_cannot_close_a_server_needs_trust(monkeypatch, missing, can_bind, users, message):
    monkeypatch.setattr(listeners, missing, mock.Mock(side_effect=OSError("cause")))
    monkeypatch.setattr(listeners, "_can_bind_to_loopback", lambda: can_bind)
    monkeypatch.setattr(listeners, "other_login_users", lambda: users)
    monkeypatch.delenv(environment.TRUSTED_NETWORK, raising=False)
    own = free_addresses(1)
    with pytest.raises(errors.AuthenticationError, match=message) if message else contextlib.nullcontext():
        listeners.starting(own, own).__enter__()
    monkeypatch.setenv(environment.TRUSTED_NETWORK, "1")
    listeners.starting(own, own).__enter__()


def test_login_users_are_other_people_with_a_shell_or_a_directory_service(monkeypatch, tmp_path):
    shells = {
        "root": (0, "/bin/sh"),
        "me": (1000, "/bin/sh"),
        "web": (1001, "/sbin/nologin"),
        "nobody": (65534, ""),
    }
    users = [pwd.struct_passwd((name, "", uid, 0, "", "", shell)) for name, (uid, shell) in shells.items()]
    monkeypatch.setattr(pwd, "getpwall", lambda: users)
    monkeypatch.setattr(listeners, "_NAME_SERVICES", services := tmp_path / "nsswitch.conf")
    with mock.patch("os.geteuid", return_value=0):
        assert "`me`" in listeners.other_login_users()
    with mock.patch("os.geteuid", return_value=1000):
        services.write_text("# passwd: ldap\npasswd: files [SUCCESS=merge] systemd # sss\ngroup: ldap\n")
        assert listeners.other_login_users() == ""
        services.write_text("passwd: files sss\n")
        assert "`sss`" in listeners.other_login_users()


def test_cluster_hosts_are_added_to_the_proxy_exceptions():
    with mock.patch.dict(os.environ, {"no_proxy": ".corp, a"}, clear=True):
        listeners.bypass_proxies(["a:1"])
        assert "no_grpc_proxy" not in os.environ
        os.environ["http_proxy"] = "http://user:password@127.0.0.1:1"
        listeners.bypass_proxies(["a:1", "[::1]:2", "b:3", "b:4"])
        assert os.environ["no_grpc_proxy"] == ".corp,a,localhost,::1,b"
        (fact,) = listeners.proxy_facts()
    assert "http_proxy" in fact and "password" not in fact


def test_an_unclear_trusted_network_setting_is_an_error():
    assert [environment.trusts_network({environment.TRUSTED_NETWORK: text}) for text in ("1", "0", "")] == [
        1,
        0,
        0,
    ]
    with pytest.raises(ValueError, match="must be 1 or 0"):
        environment.trusts_network({environment.TRUSTED_NETWORK: "no"})


def planned():
    return list(
        plan_environments(JobShape(chief=True, num_ps=1), [1, 2, 3, 4], num_threads=4, inherited={}).values()
    )


def test_the_launcher_divides_gpus_unless_the_program_selects_them():
    assert [gpus.own_gpus(4, variables) for variables in planned()] == [None, None, range(2), range(2, 4)]
    assert gpus.own_gpus(1, planned()[3]) is None
    assert gpus.own_gpus(2, {**planned()[3], "CUDA_VISIBLE_DEVICES": "2,3"}) is None


@pytest.mark.parametrize(("job", "expected"), [("worker", (1, "2", True)), ("ps", (0, "", True))])
def test_gpu_options_reach_the_server(job, expected, monkeypatch):
    visible = [list("abcd")]
    monkeypatch.setenv(gpus.SHARE, planned()[3][gpus.SHARE])
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(tf.config, "list_physical_devices", lambda kind: visible[0])
    monkeypatch.setattr(tf.config, "get_visible_devices", lambda kind: visible[-1])
    monkeypatch.setattr(tf.config, "set_visible_devices", lambda devices, kind: visible.append(devices))
    monkeypatch.setattr(tf.distribute, "Server", lambda cluster, config, **options: config)
    monkeypatch.setattr(gpus, "_before_division", [])
    gpus.take_own_gpus()
    config = server.start_server(tf.train.ClusterSpec({job: ["trainer.invalid:1"]}), job, 0, "grpc")
    options = config.gpu_options
    assert (config.device_count["GPU"], options.visible_device_list, options.allow_growth) == expected
