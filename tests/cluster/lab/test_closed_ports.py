"""Neither another host of the lab nor another user can use any port of a local cluster."""

import re
import socket
import subprocess
import sys
import time

import pytest

from tests.cluster.lab.test_hosts import on
from tests.cluster.security.test_listeners import is_served
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]

PROGRAM = """
import pathlib, time, keras, numpy as np, tfdist_ext
with tfdist_ext.{strategy}.scope():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
model.fit(np.ones((8, 1)), np.ones((8, 1)), verbose=0)
pathlib.Path("{marker}").touch()
time.sleep(300)
"""


def accepts(address, port):
    try:
        socket.create_connection((address, port), timeout=10).close()
    except ConnectionRefusedError:
        return False
    return True


@pytest.mark.parametrize(
    ("flags", "strategy", "num_ports", "num_servers"),
    [
        # The job `localhost` has a server beside those of the four tasks.
        ("", "ParameterServerStrategy(tfdist_ext.cluster.in_process(2, 1))", 5, 5),
        ("--chief --workers 1 --ps 1", "ParameterServerStrategy()", 3, 3),
        ("--chief --workers 1 --ps 1 --protect-traffic", "ParameterServerStrategy()", 9, 3),
        ("--workers 2", "MultiWorkerMirroredStrategy(all_reduce='tensorflow')", 4, 2),
    ],
)
def test_ports_refuse_other_hosts_and_users(flags, strategy, num_ports, num_servers, tmp_path):
    marker, log = tmp_path / "trained", tmp_path / "log"
    launcher = [sys.executable, "-m", "tfdist_ext", "run", *flags.split(), "--"] if flags else []
    unprivileged = ["setpriv", "--bounding-set=-net_raw,-net_admin"]
    command = [
        *unprivileged,
        *launcher,
        sys.executable,
        "-c",
        PROGRAM.format(strategy=strategy, marker=marker),
    ]
    with lab.Lab(2) as opened, log.open("w") as output:
        host, other = opened.hosts
        job = subprocess.Popen(host.command(command), stdout=output, stderr=output)
        try:
            deadline = time.monotonic() + 300
            while not marker.exists():
                assert job.poll() is None and time.monotonic() < deadline, log.read_text()
                time.sleep(0.2)
            listing = subprocess.check_output(host.command(["ss", "-Hltn"]), text=True)
            ports = set(map(int, re.findall(r":(\d+) ", listing)))
            assert len(ports) == num_ports, listing
            for user, expected in ((None, num_servers), (65534, 0)):
                assert sum(on(host, is_served, f"127.0.0.1:{port}", user) for port in ports) == expected
            control = on(
                host, lambda: socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
            )
            with control:
                for address in (host.address, host.address6):
                    assert on(other, accepts, address, control.getsockname()[1])
                    assert [port for port in ports if on(other, accepts, address, port)] == []
        finally:
            job.terminate()
            job.wait(60)


# The delay would widen any gap between `listen` and the restriction to loopback.
SERVER = """
import socket, time
import tensorflow as tf
from tfdist_ext._src.cluster.servers.server import start_server
original = socket.socket.setsockopt
socket.socket.setsockopt = lambda *arguments: time.sleep(0.2) or original(*arguments)
start_server(tf.train.ClusterSpec({"ps": ["127.0.0.1:2222"]}), "ps", 0, "grpc")
"""


def test_no_port_is_open_while_a_server_starts():
    with lab.Lab(2) as opened:
        host, other = opened.hosts
        job = subprocess.Popen(host.command([sys.executable, "-c", SERVER]))

        def is_ever_accepted():
            deadline = time.monotonic() + 300
            while job.poll() is None and time.monotonic() < deadline:
                if accepts(host.address, 2222):
                    return True
                time.sleep(0.01)
            return False

        try:
            assert not on(other, is_ever_accepted) and job.poll() == 0
        finally:
            job.kill()
            job.wait(60)
