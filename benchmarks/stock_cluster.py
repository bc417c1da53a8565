"""TensorFlow's own coordinator on servers of its own, as a peer that takes turns with ours.

`benchmarks.parameter_server` lets TensorFlow's loop run on this package's servers and variables too, where it gains by
their threads, memory and places. Here is what its documentation gives: `tf.distribute.Server` and
`tf.distribute.ParameterServerStrategy`, in processes of their own, which sleep while others have their turn.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import subprocess
import sys
import time

from benchmarks.parameter_server_contestants import StockLoop, _Contestant
from benchmarks.parameter_server_models import DENSE_MODELS, dense_batch, dense_model, endless
from tfdist_ext._src.cluster.host.ports import ReservedPorts

_PROGRAM = "benchmarks.stock_cluster"
_END_SECONDS = 20.0


class StockCluster:
    """Processes of a chief, workers and ps, which end with the block.

    Args:
        num_workers: Workers.
        num_ps: Parameter servers.
    """

    def __init__(self, num_workers: int, num_ps: int):
        reserved = ReservedPorts(1 + num_workers + num_ps)
        ports = iter(reserved.ports)
        counts = {"chief": 1, "worker": num_workers, "ps": num_ps}
        self._addresses = {job: [f"127.0.0.1:{next(ports)}" for _ in range(n)] for job, n in counts.items()}
        reserved.release()

    def __enter__(self):
        servers = [(job, index) for job in ("worker", "ps") for index in range(len(self._addresses[job]))]
        self._servers = [self._start(job, index) for job, index in servers]
        self._chief = self._start("chief", 0)
        return self

    def __exit__(self, *exception):
        self._chief.stdin.close()
        try:
            self._chief.wait(_END_SECONDS)
        except subprocess.TimeoutExpired:
            self._chief.kill()
        for server in self._servers:
            server.kill()
            server.wait()

    def _start(self, job: str, index: int) -> subprocess.Popen:
        task = {"cluster": self._addresses, "task": {"type": job, "index": index}}
        environment = {**os.environ, "TF_CONFIG": json.dumps(task)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE} if job == "chief" else {}
        return subprocess.Popen([sys.executable, "-m", _PROGRAM, "--job", job], env=environment, **pipes)

    def train(self, model_name: str, num_steps: int, steps_per_execution: int) -> float:
        """Applies updates to a model, and returns the seconds they took.

        Args:
            model_name: One of `DENSE_MODELS`; made when it is asked for first.
            num_steps: How many updates.
            steps_per_execution: How many of them each scheduled function makes.

        Raises:
            RuntimeError: The chief has ended.
        """
        self._chief.stdin.write(json.dumps([model_name, num_steps, steps_per_execution]).encode() + b"\n")
        self._chief.stdin.flush()
        while line := self._chief.stdout.readline():
            if line.startswith(b"seconds "):
                return float(line.split()[1])
        raise RuntimeError("The chief of TensorFlow's own cluster has ended; its error is above.")


class OwnServers(_Contestant):
    """TensorFlow's loop in a `StockCluster`.

    Keras' optimizers read and write the number of updates in two steps there, so that some are not counted; `check` has
    nothing to compare.
    """

    def __init__(self, cluster: StockCluster, model_name: str, steps_per_execution: int = 1):
        super().__init__(None)
        self._cluster, self._model_name = cluster, model_name
        self._steps = steps_per_execution

    def run(self, num_steps: int) -> None:
        """See `_Contestant`."""
        self._cluster.train(self._model_name, num_steps, self._steps)

    def updates_per_second(self, num_steps: int) -> float:
        """See `_Contestant`."""
        return num_steps / self._cluster.train(self._model_name, num_steps, self._steps)

    def check(self) -> None:
        """Does nothing."""


def _serve(resolver) -> None:
    import tensorflow as tf

    tf.distribute.Server(
        resolver.cluster_spec(), job_name=resolver.task_type, task_index=resolver.task_id, protocol="grpc"
    ).join()


def _train_what_is_asked_for(resolver) -> None:
    import tensorflow as tf

    strategy, loops = tf.distribute.ParameterServerStrategy(resolver), {}
    for line in sys.stdin:
        name, num_steps, steps = json.loads(line)
        if (name, steps) not in loops:
            make_model = functools.partial(dense_model, *DENSE_MODELS[name])
            loops[name, steps] = StockLoop(strategy, make_model, endless(*dense_batch(name)), steps=steps)
        started = time.perf_counter()
        loops[name, steps].run(num_steps)
        print(f"seconds {time.perf_counter() - started}", flush=True)


def main() -> None:
    """Runs one task."""
    import tensorflow as tf

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", required=True)
    resolver = tf.distribute.cluster_resolver.TFConfigClusterResolver()
    if parser.parse_args().job == "chief":
        _train_what_is_asked_for(resolver)
    else:
        _serve(resolver)


if __name__ == "__main__":
    main()
