"""Servers of local clusters are bound to loopback, bypass proxies, and get their share of the GPUs."""

import os
import socket
from unittest import mock

import pytest
import tensorflow as tf

from tfdist_ext.cluster import addresses, environment, gpus, listeners, server
from tfdist_ext.launch.plan import JobShape, plan_environments


@pytest.mark.parametrize(("other", "device"), [("localhost:1", b"lo\0"), ("trainer.invalid:1", b"")])
def test_only_a_cluster_that_leaves_the_machine_stays_open_and_warns(other, device, caplog):
    addresses.warn_that_servers_listen_everywhere.cache_clear()
    with (
        socket.create_server(("127.0.0.1", 0)) as bystander,
        socket.socket() as opened,
        mock.patch.dict(os.environ),
    ):
        opened.bind(("127.0.0.1", 0))
        own = f"127.0.0.1:{opened.getsockname()[1]}"
        with listeners.starting([own, other], [own]):
            opened.listen()
        devices = [
            one.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16) for one in (opened, bystander)
        ]
        socket.create_connection(opened.getsockname(), timeout=10).close()
    assert devices == [device, b""]
    assert (addresses.SERVERS_LISTEN_EVERYWHERE in caplog.text) == (not device)


def test_macos_warns_before_a_local_server_starts(caplog):
    addresses.warn_that_servers_listen_everywhere.cache_clear()
    own = ["127.0.0.1:1"]
    with mock.patch("sys.platform", "darwin"), mock.patch.dict(os.environ), listeners.starting(own, own):
        assert addresses.SERVERS_LISTEN_EVERYWHERE in caplog.text


def test_a_listener_that_cannot_be_restricted_is_reported(caplog):
    addresses.warn_that_servers_listen_everywhere.cache_clear()
    with socket.create_server(("127.0.0.1", 0)) as opened, mock.patch.dict(os.environ):
        own = [f"127.0.0.1:{opened.getsockname()[1]}"]
        with (
            mock.patch.object(socket.socket, "setsockopt", side_effect=PermissionError),
            listeners.starting(own, own),
        ):
            pass
    assert addresses.SERVERS_LISTEN_EVERYWHERE in caplog.text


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
    config = server.start_server(tf.train.ClusterSpec({job: ["127.0.0.1:1"]}), job, 0, "grpc")
    options = config.gpu_options
    assert (config.device_count["GPU"], options.visible_device_list, options.allow_growth) == expected
