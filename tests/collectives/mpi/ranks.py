"""Turns the workers of `tfdist_ext.testing` into MPI ranks, as `tfdist-ext run --mpi` does."""

import contextlib
import os
import pathlib
import subprocess

from tfdist_ext._src.tools.launch.jobs import mpi_rank
from tfdist_ext._src.tools.launch.jobs.mpi import LOCAL, LocalMpi, default_mpiexec
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.testing.worker_group import start_group

OPEN_MPI_AS_ROOT = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}


def mpiexec(*arguments, num_ranks=2, **variables):
    """Runs a job on this host under the MPI library's own launcher."""
    return subprocess.run(
        [default_mpiexec(), "-n", str(num_ranks), *arguments],
        env={**os.environ, **LOCAL, **variables},
        cwd=pathlib.Path(__file__).parents[3],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=180,
    )


def become_rank(variables):
    own = mpi_rank.receive(variables[mpi_rank.SOCKET]) | variables
    os.environ.update({name: value for name, value in own.items() if not name.startswith("TF_")})


@contextlib.contextmanager
def started(num_workers=2, devices=1):
    """Yields a `WorkerGroup` whose strategies use MPI by default. Ranks are in the reverse order of the workers."""
    shape = JobShape(num_workers=num_workers)

    def plan(shape, restart_count):
        return {task: dict(os.environ) for task in shape.tasks()}

    with LocalMpi([], plan, shape) as mpi, start_group(num_workers=num_workers, devices=devices) as group:
        environments = reversed(mpi.plan(shape, 0).values())
        group.run(become_rank, per_worker=[{"variables": variables} for variables in environments])
        yield group


class MpiPool(contextlib.ExitStack):
    """Like `WorkerPool`, but keeps one group, because the ranks of a process cannot change."""

    _shape = None

    def run(self, function, *, num_workers=2, devices=1, fresh=False, **arguments):
        shape, self._shape = self._shape, None
        if fresh or shape != (num_workers, devices):
            self.close()
            self._group = self.enter_context(started(num_workers, devices))
        results = self._group.run(function, **arguments)
        self._shape = None if fresh else (num_workers, devices)
        return results
