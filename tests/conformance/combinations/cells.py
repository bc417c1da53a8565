"""Runs the program of a cell in worker processes, and classifies what happens."""

import contextlib
import dataclasses
import tempfile

import numpy as np

from tests.collectives.mpi.ranks import MpiPool
from tests.conformance.combinations import program
from tests.conformance.combinations.features import Job
from tfdist_ext.testing import WorkerPool

EQUAL, RUNS, REJECTED, NO_ARGUMENT, IGNORED = "=", "runs", "**no**", "", "ignored"
RESTART, RESTART_ON_REQUEST, ALL_WORKERS = "restart", "`restart=True`", "all workers"
# Four float32 steps round weights of about 1 by some 1e-7. A wrong scale of one gradient changes them by 1e-2.
TOLERANCE = 1e-5


class Cells(contextlib.ExitStack):
    """Runs each distinct job once. A job that neither trains correctly nor is rejected by a check raises."""

    def __init__(self, pool):
        super().__init__()
        self._pool = pool
        # A process stays the chief of its in-process cluster.
        self._chiefs = self.enter_context(WorkerPool())
        self._ranks = self.enter_context(MpiPool())
        self._results, self._references = {}, {}
        self.errors = {}

    def result(self, job):
        if job not in self._results:
            self._results[job] = self._classify(job) if job and job.has_arguments else NO_ARGUMENT
        return self._results[job]

    def _pool_of(self, job):
        if job.all_reduce == "mpi":
            return self._ranks
        return self._chiefs if job.on_servers else self._pool

    def _classify(self, job):
        with tempfile.TemporaryDirectory() as folder:
            program.write_files(folder)
            first, *others = self._pool_of(job).run(
                program.run,
                num_workers=job.num_processes,
                devices=2 if job.strategy == "mirrored" else 1,
                # TensorFlow's collectives and an elastic job last as long as their process.
                fresh=job.strategy == "workers" and (job.all_reduce == "tensorflow" or job.elastic),
                timeout_seconds=180,
                fields=dataclasses.asdict(job),
                folder=folder,
            )
            if "error" in first:
                assert all("error" in other for other in others), "Only some workers reject the job."
                return self._rejected(job, first["error"])
            for other in others:
                np.testing.assert_equal(other, first)
            self._check_weights(job, first["weights"], folder)
        notes = {
            RESTART: first["restarts"],
            IGNORED: first["ignores_xla"],
            ALL_WORKERS: first["saves_together"],
        }
        return next((note for note, applies in notes.items() if applies), EQUAL if job.is_exact else RUNS)

    def _rejected(self, job, error):
        self.errors[job] = error
        if job.elastic and not job.restart and self.result(dataclasses.replace(job, restart=True)) == RESTART:
            return RESTART_ON_REQUEST
        return REJECTED

    def _check_weights(self, job, weights, folder):
        plain = Job(model=job.model, optimizer=job.optimizer)
        if plain not in self._references:
            self._references[plain] = self._on_one_device(program.reference, plain)
        for found, before, after in zip(weights, *self._references[plain], strict=True):
            if job.is_exact:
                np.testing.assert_allclose(found, after, rtol=0, atol=TOLERANCE)
            else:
                assert np.isfinite(found).all() and (found != before).any()
        if job.saving not in (None, "backup"):
            saved = Job(saving=job.saving, pipeline=job.pipeline)
            np.testing.assert_equal(self._on_one_device(program.restored, saved, folder=folder), weights)

    def _on_one_device(self, function, job, **arguments):
        return self._pool.run(function, num_workers=1, fields=dataclasses.asdict(job), **arguments)[0]
