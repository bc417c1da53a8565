"""By default, hosts that have the secret train, and a host without it is refused."""

import contextlib
import re
import subprocess

import pytest

from tests.cluster.lab.tasks import PORT, SECRET, start_cluster
from tests.cluster.lab.test_closed_ports import accepts
from tests.cluster.lab.test_hosts import on
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.servers.reachability import Listening, answers, how_it_listens
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
    pytest.mark.usefixtures("preloaded_python"),
]

PROGRAM = """
import pathlib, time
from tests.parameter_server.jobs.counting import counting_model, counts, rows
import tfdist_ext
model = counting_model(tfdist_ext.ParameterServerStrategy({arguments}), 8)
model.fit(rows(8), verbose=0)
print("trained")
while not pathlib.Path("{marker}").exists():
    time.sleep(0.1)
model.fit(rows(8), verbose=0)
print("counts", counts(model))
"""
# TensorFlow's own client, which reads from any unprotected server.
CLIENT = """
import tensorflow as tf
config = tf.compat.v1.ConfigProto(operation_timeout_in_ms=5000, device_filters=["/job:ps"])
print("devices", tf.compat.v1.Session("grpc://{address}", config=config).list_devices())
"""


def test_a_host_without_the_secret_is_refused(tmp_path):
    marker = tmp_path / "continue"

    def program(arguments):
        return ["-c", PROGRAM.format(arguments=arguments, marker=marker)]

    with lab.Lab(4) as opened, contextlib.ExitStack() as stack:
        chief, worker, ps, outsider = opened.hosts
        places = {"chief:0": chief, "worker:0": worker, "ps:0": ps}
        # An IPv4 address, an IPv6 address and a name.
        hosts = (chief.address, f"[{worker.address6}]", ps.name)
        addresses = {task: f"{host}:{PORT}" for task, host in zip(places, hosts, strict=True)}

        def start(places, command, **variables):
            tasks = start_cluster(places, command, addresses=addresses, **variables)
            for task in tasks.values():
                stack.callback(task.close)
            return tasks

        tasks = start(places, program(""))
        tasks["chief:0"].wait_for("trained", 300)

        for host in places.values():
            listing = subprocess.check_output(host.command(["ss", "-Hltn"]), text=True)
            ports = set(map(int, re.findall(r":(\d+) ", listing)))
            assert len(ports) == 3, listing  # The task's port, TensorFlow's, and the proxy's local one.
            for address in (host.address, host.address6):
                assert [port for port in ports if on(outsider, accepts, address, port)] == [PORT]
            assert not on(outsider, answers, f"{host.address}:{PORT}", 10.0)
        assert "does not use TLS" in tasks["ps:0"].wait_for(f"rejected a connection from {outsider.address}")

        def list_devices(host, address):
            client = start({"chief:0": host}, ["-c", CLIENT.format(address=address)])["chief:0"]
            return client.wait(), client.last_lines()

        code, output = list_devices(outsider, addresses["ps:0"])
        assert code == 1 and "DeadlineExceededError" in output, output
        # The same client succeeds for the job's user on the task's own host.
        (server_port,) = re.findall(r"%lo:(\d+) ", listing)
        code, output = list_devices(ps, f"127.0.0.1:{server_port}")
        assert code == 0 and "/job:ps" in output, output

        other_secret = {environment.CLUSTER_SECRET: SECRET[::-1]}
        for command, variables, error in (
            (program(""), other_secret, "has a different cluster secret than"),
            (program(""), {environment.CLUSTER_SECRET: ""}, "requires a cluster secret, and none is set"),
            (
                program(""),
                {environment.TRUSTED_NETWORK: "1"},
                "ConfigurationMismatchError: Protected traffic is off for",
            ),
        ):
            for role in ("chief:0", "worker:0"):
                refused = start({role: outsider}, command, **variables)[role]
                assert refused.wait() == 1 and error in refused.last_lines(), refused.last_lines()

        ps.cut("in")
        assert on(chief, how_it_listens, f"{ps.address}:{PORT}") is Listening.SILENT
        ps.heal()
        marker.touch()
        assert tasks["chief:0"].wait_for("counts") == "counts [2.0]"
        assert [task.wait() for task in tasks.values()] == [0, 0, 0]
