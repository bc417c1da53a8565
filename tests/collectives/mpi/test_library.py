"""How the library is initialized, how its ranks share a host, and how many bytes each of them receives."""

import json
import os
import sys

import pytest

from tests.collectives.mpi.ranks import mpiexec
from tfdist_ext._src.cluster.host import cpus

pytestmark = [pytest.mark.processes, pytest.mark.mpi]
SETTINGS = """
import json, os, pathlib, sys, tfdist_ext.cluster
from tfdist_ext._src.cluster.lifecycle import mpi_session
rank, mpi = tfdist_ext.cluster.resolve().rank, mpi_session.current.mpi
pathlib.Path(sys.argv[1], str(rank)).write_text(json.dumps({
    "is_multiple": mpi.Query_thread() == mpi.THREAD_MULTIPLE,
    "returns_errors": mpi.COMM_WORLD.Get_errhandler() == mpi.ERRORS_RETURN,
    "threads": int(os.getenv("TF_NUM_INTRAOP_THREADS") or len(os.sched_getaffinity(0))),
}))
"""
TRAFFIC = """
import pathlib, sys, numpy as np
from tfdist_ext._src.cluster.lifecycle import mpi_session
from tfdist_ext._src.collectives.mpi.communicator import Communicator

class Counting:
    def __init__(self, ranks):
        self.ranks, self.num_bytes = ranks, 0
    def __getattr__(self, name):
        assert name in ("rank", "size", "Isend", "Iallgatherv"), name
        return getattr(self.ranks, name)
    def Irecv(self, buffer, peer):
        self.num_bytes += buffer.nbytes
        return self.ranks.Irecv(buffer, peer)

def measure():
    ranks, buffer = Counting(session.mpi.COMM_WORLD), np.ones(1 << 20, "float32")
    assert (Communicator(session, ranks).all_reduce(buffer) == ranks.size).all()
    pathlib.Path(sys.argv[1], str(ranks.rank)).write_text(str(ranks.num_bytes / buffer.nbytes))

session = mpi_session.start(120)
session.set_up(measure, 120)
"""


def results(folder, source, *options, num_ranks=2, **variables):
    (folder / "program.py").write_text(source)
    done = mpiexec(*options, sys.executable, folder / "program.py", folder, num_ranks=num_ranks, **variables)
    assert done.returncode == 0, done
    return [json.loads((folder / str(rank)).read_text()) for rank in range(num_ranks)]


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="needs affinity masks")
@pytest.mark.parametrize(
    ("later", "threads"), [("", ""), pytest.param("from mpi4py import MPI", "5", marks=pytest.mark.full)]
)
def test_settings_of_unbound_ranks(tmp_path, later, threads):
    expected = {
        "is_multiple": bool(later),
        "returns_errors": True,
        "threads": int(threads or max(1, cpus.num_cpus() // 2)),
    }
    found = results(tmp_path, SETTINGS + later, "--bind-to", "none", TF_NUM_INTRAOP_THREADS=threads)
    assert found == [expected] * 2


@pytest.mark.full
def test_each_rank_sums_an_equal_part(tmp_path):
    # A quarter of the buffer from each of three peers, and no reduction by the library, which may use a tree.
    assert results(tmp_path, TRAFFIC, num_ranks=4) == [0.75] * 4
