"""One rank's exit code other than 0 ends the job with that code, after the saves of all ranks."""

import sys
import threading

import pytest

from tests.collectives.mpi.ranks import mpiexec
from tests.collectives.mpi.test_launchers import launch
from tfdist_ext._src.checkpoint.workers.background import BackgroundWriter
from tfdist_ext._src.cluster.lifecycle import mpi_session

pytestmark = [pytest.mark.processes, pytest.mark.mpi]
EXITING = [sys.executable, "-m", "tests.collectives.mpi.exiting"]
CASES = [
    ("3", "sleep"),
    ("143", "sleep"),
    ("exception", "sleep"),
    ("3", "sum"),
    ("3", "use the connections"),
    ("3", "call MPI"),
    ("3", "finish"),
    ("3", "save in an exit handler"),
    ("3", "save in the background"),
    ("143", "save while unwinding"),
    ("0", "save in an exit handler"),
]


def check(done, folder, last, others, num_ranks=2):
    assert done.returncode == (1 if last == "exception" else int(last)), done
    savers = range(num_ranks) if "save" in others else [num_ranks - 1]
    assert sorted(path.name for path in folder.glob("saved-*")) == [f"saved-{rank}" for rank in savers], done


@pytest.mark.parametrize(
    ("last", "others"), [CASES[0], *(pytest.param(*case, marks=pytest.mark.full) for case in CASES[1:])]
)
def test_under_mpiexec(tmp_path, last, others):
    check(mpiexec(*EXITING, tmp_path, last, others, num_ranks=3), tmp_path, last, others, num_ranks=3)


@pytest.mark.full
@pytest.mark.parametrize(("last", "others"), CASES)
def test_under_the_supervisor(tmp_path, last, others):
    check(launch("--mpi", "--", *EXITING, tmp_path, last, others), tmp_path, last, others)


def test_the_writer_of_checkpoints_is_recognized():
    names, writer = [], BackgroundWriter(object())
    writer.submit(lambda: names.append(threading.current_thread().name))
    writer.wait()
    assert names == [mpi_session.WRITER_THREAD]
