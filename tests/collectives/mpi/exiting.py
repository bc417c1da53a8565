"""Ranks that end in different ways, without TensorFlow. Usage: exiting.py FOLDER LAST OTHERS.

LAST is the exit code of the last rank, or "exception". OTHERS is what the other ranks do meanwhile. A rank that is not
ended outlasts the test's deadline.
"""

import atexit
import importlib
import pathlib
import sys
import threading
import time

import numpy as np

import tfdist_ext.cluster
from tfdist_ext._src.cluster.lifecycle import mpi_exit, mpi_session, task_exit
from tfdist_ext._src.collectives.mpi.group import MpiGroup
from tfdist_ext.collectives import ProcessGroup

folder, last, others = pathlib.Path(sys.argv[1]), *sys.argv[2:]
if others == "call MPI":
    MPI = importlib.import_module("mpi4py.MPI")
cluster = tfdist_ext.cluster.resolve()
task_exit.watch()
group = ProcessGroup.connect(
    [address for _, address in cluster.members],
    cluster.rank,
    task_names=[str(task) for task, _ in cluster.members],
    insecure=True,
)
session = mpi_session.start(120)
session.watch(group, 600)
over_mpi = MpiGroup.over(group, session, 120)
over_mpi.barrier("started")
if others == "alternate":
    # As between steps with checkpoints. A rank must not wait on the connections while MPI holds data for its peer.
    for length in range(1000, 400_000, 1000):
        over_mpi.submit_all_reduce(np.zeros(length, "float32"), name="x").result(60)
        over_mpi.broadcast(np.zeros(length // 8, "uint8"), name="x")
        group.barrier("side", stream="side")


def save(seconds=2 * mpi_exit.GRACE_SECONDS):
    time.sleep(seconds)
    (folder / f"saved-{group.rank}").touch()


if group.rank == group.size - 1:
    atexit.register(save, 0.1)
    raise FileNotFoundError("no data") if last == "exception" else SystemExit(int(last))
match others:
    case "sleep":
        time.sleep(600)
    case "sum":
        over_mpi.all_reduce(1.0, name="x")
    case "use the connections":
        group.all_reduce(1.0, name="x", stream="side")
    case "call MPI":
        MPI.COMM_WORLD.Barrier()
    case "save in an exit handler":
        atexit.register(save)
        sys.exit(int(last))
    case "save while unwinding":
        try:
            sys.exit(int(last))
        finally:
            save()
    case "save in the background":
        threading.Thread(target=save, name=mpi_session.WRITER_THREAD).start()
        time.sleep(600)
    case "finish" | "alternate":
        pass
