"""Uses the package without the modules and attributes that Windows lacks. Its arguments are three free ports."""

import contextlib
import importlib
import io
import json
import os
import pkgutil
import select
import signal
import socket
import sys

# These have their own builds for Windows.
import keras
import numpy as np
import pytest
import tensorflow as tf
import zmq  # noqa: F401

MISSING = {
    os: "fork killpg register_at_fork getuid geteuid setsid sched_getaffinity sched_setaffinity sched_yield sysconf "
    "pread pwrite readv setpriority waitid openpty getloadavg O_DIRECTORY O_NOFOLLOW O_PATH O_NONBLOCK WNOHANG",
    signal: "SIGKILL SIGHUP SIGUSR1 SIGUSR2 SIGCHLD SIGSTOP SIGCONT SIGPIPE SIGQUIT SIGALRM pthread_sigmask",
    socket: "AF_UNIX MSG_NOSIGNAL MSG_DONTWAIT SO_BINDTODEVICE SO_PEERCRED",
    select: "poll epoll POLLIN POLLOUT EPOLLIN",
}


def main():
    assert "tfdist_ext" not in sys.modules
    sys.modules.update(dict.fromkeys("resource fcntl pwd grp termios pty tty posix".split()))
    for module, names in MISSING.items():
        for name in names.split():
            delattr(module, name)
    import tfdist_ext

    for name in tfdist_ext.__all__:
        value = getattr(tfdist_ext, name)
        for inner in getattr(value, "__all__", ()):
            getattr(value, inner)
    for package in pkgutil.walk_packages(tfdist_ext.__path__, "tfdist_ext."):
        if package.ispkg:
            importlib.import_module(package.name)
    check_errors(tfdist_ext, check_one_process(tfdist_ext))
    print("checked")


def check_one_process(tfdist_ext):
    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    for strategy in tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]), tfdist_ext.MultiWorkerMirroredStrategy():
        with strategy.scope():
            model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="zeros")])
            model.compile(keras.optimizers.SGD(0.25), "mse")
        model.fit(np.ones((4, 1)), np.ones((4, 1)), verbose=0)
        assert model.get_weights()[0] == 0.5  # The gradient is -2.
    with tfdist_ext.placement.on("CPU:1"):
        layer = keras.layers.Dense(1)
        layer(tf.ones((1, 1)))
    assert layer.kernel.value.device.endswith("CPU:1")
    return model


def check_errors(tfdist_ext, model):
    from tfdist_ext._src.tools.launch.commands import command
    from tfdist_ext.launch import ray

    assert command.main(["--help"]) == command.main(["doctor"]) == 0
    for name in "inspect", "manifest", "report", "top":
        with pytest.raises(SystemExit, match="0"):
            command.main([name, "--help"])
    for name in "demo", "run", "selftest", "train", "tune":
        with contextlib.redirect_stderr(io.StringIO()) as output:
            assert command.main([name]) == 2
        assert "WSL2" in output.getvalue()
    for action in (
        lambda: tfdist_ext.checkpoint.TrainingCheckpointManager(
            tfdist_ext.checkpoint.TrainingState(model), "run"
        ),
        keras.distribution.DataParallel,
    ):
        with pytest.raises(tfdist_ext.TfdistError, match="not supported on Windows.*WSL2"):
            action()
    addresses = [f"localhost:{port}" for port in sys.argv[1:]]
    workers, servers = (
        {"worker": addresses},
        {"chief": addresses[:1], "worker": addresses[1:2], "ps": addresses[2:]},
    )
    for cluster, action in (
        (None, tfdist_ext.cluster.in_process),
        (None, lambda: tfdist_ext.notebook_launcher(print)),
        (None, lambda: ray.run(print)),
        (None, lambda: tfdist_ext.testing.WorkerPool().run("os:getpid")),
        (None, lambda: tfdist_ext.collectives.ProcessGroup.connect(addresses, 0, task_names=addresses)),
        (None, lambda: tfdist_ext.MultiWorkerMirroredStrategy(all_reduce="mpi")),
        (workers, tfdist_ext.MultiWorkerMirroredStrategy),
        (workers, lambda: tfdist_ext.MultiWorkerMirroredStrategy(elastic=tfdist_ext.Elastic(min_workers=2))),
        (workers, tfdist_ext.strategy_from_environment),
        (servers, tfdist_ext.ParameterServerStrategy),
        (servers, tfdist_ext.strategy_from_environment),
    ):
        if cluster:
            os.environ["TF_CONFIG"] = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": 0}})
        with pytest.raises(
            tfdist_ext.TfdistError, match="^Starting a cluster is not supported on Windows.*WSL2"
        ):
            action()


if __name__ == "__main__":
    main()
