"""What is a push while only its first half is computed?"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from typing import Any

from tfdist_ext._src.base import events
from tfdist_ext._src.parameter_server.engine.push import ComputedPush
from tfdist_ext._src.parameter_server.engine.push_times import PushTimes
from tfdist_ext._src.parameter_server.engine.worker import Worker


@dataclasses.dataclass(eq=False)
class HalfPush(ComputedPush):
    """A push whose first half is computed.

    Attributes:
        batch: Remote tensors of its batch, on its worker.
        inputs: `(cached, stream_index, arguments)` of its first half.
        shown: Remote tensors on the ps.
        pulled: Called with its worker and the bytes that the second half pulls.
        told: What all pushes of the step showed, and its place there.
    """

    batch: list = dataclasses.field(default_factory=list)
    inputs: tuple = ()
    shown: list = dataclasses.field(default_factory=list)
    pulled: Any = None
    told: Any = None

    @property
    def needs_others(self) -> bool:
        """True: nobody can send it before its step is known."""
        return True

    @property
    def num_bytes(self) -> int:
        """Bytes that went to the ps, or will, as far as they are known."""
        shown = sum(tensor.shape.num_elements() * tensor.dtype.size for tensor in self.shown)
        return shown + self.program.layout.num_bytes

    def send_timed(self, worker: Worker, *, hidden: bool) -> None:
        """Computes the second half, which sends the push, and tells how long that took.

        Args:
            worker: Its worker.
            hidden: Of no meaning here: the next push needs what this one changes.
        """
        first = self.times
        assert first is not None
        began = time.time()
        second = PushTimes(first.push_id, free_since=first.ended, began=began)
        on_worker = self.send(worker)
        second.add(began, time.time(), on_worker)
        worker.free_since = second.ended
        events.emit(
            "push_completed", task=str(worker.task), push_id=first.push_id, ended=second.ended,
            seconds=second.seconds(),
        )  # fmt: skip

    def send(self, worker: Worker) -> Any:
        """Computes the second half, which sends the push; returns how long the worker took, as `WorkerTimes`."""
        whole, place = self.told
        halves, program = self.program.halves, self.program
        outputs = halves.second(halves.batch_of(self.batch), *self.inputs, whole, worker.constant(place))
        counts, buckets, kept = program.divide(outputs)
        self.pulled(worker, program.bytes_pulled(counts))
        self.buckets, self.kept, self.is_sent = buckets, self.kept or kept, True
        return program.times(counts)


def tell_each_other(pushes: Sequence[Any]) -> list[Any]:
    """Gives the pushes of a step what all of them showed.

    Returns:
        The pushes that the step is made of: all, or the first one if that computes the whole.
    """
    halves = pushes[0].program.halves
    whole = halves.put_together([computed.shown for computed in pushes])
    makers = pushes[:1] if halves.is_whole else pushes
    for place, computed in enumerate(makers):
        computed.told, computed.is_sent = (whole, place), False
    return list(makers)
