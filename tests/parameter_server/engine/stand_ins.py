"""What stands for workers' threads, for data and for traced programs: nothing happens until a test says so."""

import contextlib
import types

from tfdist_ext._src.parameter_server.data.chief_feed import ChiefFeed


class Threads:
    """Stands for the workers' threads: a job is done when the test says so."""

    def __init__(self, num_workers):
        self.workers = [
            types.SimpleNamespace(
                index=index, task=f"worker:{index}", free_since=None, constant=lambda value: value
            )
            for index in range(num_workers)
        ]
        self.incarnations = dict.fromkeys(range(num_workers), 0)
        self.members = types.SimpleNamespace(
            present=lambda: sorted(self.incarnations), incarnations=lambda: dict(self.incarnations)
        )
        self.servers = types.SimpleNamespace(
            silent=lambda after_seconds=None: None,
            behind=lambda error: None,
            are_reached=lambda: True,
            number=1,
        )
        self.departures = types.SimpleNamespace(
            needing_workers=contextlib.nullcontext, exit_if_stranded=lambda: None
        )
        self.jobs = []
        self.specification = None

    def take_over(self, owner, *seconds):
        self.owner = owner

    def let_go(self, owner):
        pass

    def missing(self):
        return tuple(
            f"worker:{index}" for index in range(len(self.workers)) if index not in self.incarnations
        )

    def submit(self, index, job):
        self.jobs.append((index, job))

    def is_busy(self, index):
        return any(one == index for one, _ in self.jobs)

    def fetch(self, index, job):
        job.run(self.workers[index])

    def work(self, choose=lambda jobs: 0):
        """Does all jobs and those that follow from them, each time the one that is chosen."""
        while self.jobs:
            self.do(choose(self.jobs))

    def do(self, position=0):
        """Does one job."""
        index, job = self.jobs.pop(position)
        job.run(self.workers[index])

    def lose(self, index):
        """A worker dies with what it was given."""
        del self.incarnations[index]
        self.jobs = [(one, job) for one, job in self.jobs if one != index]
        self.owner.worker_lost(index)


def pass_over(elements, num_shards):
    """Returns one pass over what the chief reads, dealt to so many workers."""
    feed = ChiefFeed(iter(elements), num_shards)
    dataset = types.SimpleNamespace(
        num_shards=num_shards, lengths=[None] * num_shards, fed_by_chief=True, is_pool=True
    )
    return types.SimpleNamespace(
        dataset=dataset,
        feed=feed,
        leases=None,
        saved_leases=None,
        was_used=None,
        lock=None,
        max_steps=None,
        waits_for_callbacks=False,
    )


class _Text(str):
    """Stands for a tensor."""

    device = "somewhere"


class CountingProgram:
    """Stands for a traced step: a push is the text of its batches, and applying it appends that to `applied`."""

    sends_at_once = steps_locally = updates_directly = False
    traced = types.SimpleNamespace(uses_stream_index=False)
    fetch = halves = None

    def __init__(self):
        self.applied = []
        self.noted = 0
        self.on_call = lambda number: None
        self.after_call = lambda number: None
        self.layout = types.SimpleNamespace(num_rows=lambda buckets: len(buckets[0]))
        self.logs = types.SimpleNamespace(read=lambda outputs: outputs, is_named=False)

    def trace(self, is_fed):
        pass

    def compute_batch(self, fed, cached, stream_index, arguments):
        return [_Text(fed)]

    def divide(self, outputs):
        return [], outputs, []

    def times(self, counts):
        """Nothing is timed on a worker that is none."""

    def join(self, first, second):
        return [_Text(first + second)]

    def merge(self, is_on_ps):
        return self.join

    def bytes_pulled(self, counts):
        return 1

    def bytes_pushed(self, buckets):
        return len(buckets[0])

    def send(self, *buckets):
        return buckets

    def apply_function(self, num_pushes, is_fresh, is_damped):
        def apply(factor, pushes):
            assert len(pushes) == num_pushes
            self.on_call(len(self.applied))
            self.applied.append([text for (text,) in pushes])
            self.after_call(len(self.applied))
            return self.applied[-1]

        return apply

    def note_applied(self):
        self.noted += 1

    def was_applied_on_servers(self):
        """The ps count what they apply; `noted` is what the chief knows of."""
        return len(self.applied) > self.noted
