"""Decides whom an elastic worker connects and reports to, and whom it considers reachable. Pure.

In a small job, every worker reports to every other. In a large one, each reports to a hub, the lowest worker that it
can reach, which returns digests of all reports. Routing affects only whether a generation is found: the votes stay
safe under any loss, delay or reordering of statuses.
"""

from __future__ import annotations

from collections.abc import Iterable, Set

from tfdist_ext._src.collectives.transport import topology

# Without a hub, a worker tries twice as many lower workers after this long.
_WIDEN_SECONDS = 0.5


def for_job(worker: int, size: int, timeout_seconds: float) -> Routing:
    """Returns the routing of one worker. `timeout_seconds` is how long a peer may take to answer."""
    return ThroughHub(worker, timeout_seconds) if topology.is_large(size) else Routing(worker, range(size))


class Routing:
    """The routing of a small job. `advance` updates the attributes.

    Attributes:
        links: The workers to keep a connection to.
        recipients: Those that get this worker's status.
        clients: Those that get its digests.
        reaches: Those whose current status it receives.
        needs_digest: Whether it waits for a first digest from a hub.
        is_searching: Whether `advance` must be called even if nothing happens.
        is_settling: Whether `reaches` is about to change, so that a proposal would be premature.
    """

    def __init__(self, worker: int, workers: Iterable[int]):
        self.links = set(workers) - {worker}
        self.recipients: set[int] = set()
        self.clients: set[int] = set()
        self.reaches: set[int] = set()
        self.needs_digest = self.is_searching = self.is_settling = False

    def advance(self, now: float, up: Set[int], incompatible: Set[int]) -> None:
        """Takes the workers whose connections are up, and those with other settings."""
        self.recipients = self.reaches = set(up)

    def note_report(self, worker: int, is_client: bool) -> None:
        """Records whether a worker wants digests."""

    def note_digest(self, hub: int, attached: Iterable[int]) -> None:
        """Records the workers that report to a hub."""

    def keep_link(self, worker: int) -> None:
        """Adds a worker to `links`, for messages that need no hub."""

    def doubt(self, worker: int, now: float) -> None:
        """Tests the direct connection to a worker that a generation has failed to reach."""


class ThroughHub(Routing):
    """The routing of a large job. Any worker serves as the hub of those that report to it."""

    def __init__(self, worker: int, timeout_seconds: float):
        super().__init__(worker, ())
        self._worker, self._timeout_seconds = worker, timeout_seconds
        self._hub: int | None = None
        self._width = 1
        self._widened_at: float | None = None
        self._attached: dict[int, set[int]] = {}
        self._asked_at: dict[int, float] = {}
        self._reporters: set[int] = set()
        self._kept: set[int] = set()
        self._doubted_at: dict[int, float] = {}
        # Who should reappear after a change of hub, and until when.
        self._expected: set[int] = set()
        self._expected_until = 0.0

    def advance(self, now: float, up: Set[int], incompatible: Set[int]) -> None:
        """See `Routing`."""
        hub = self._choose_hub(now, up, incompatible)
        if hub != self._hub:
            earlier = self._expected if self.is_settling else set()
            self._expected = (earlier | self.reaches) - {self._hub}
            self._hub, self._expected_until = hub, now + self._timeout_seconds
        if hub is not None:
            self._width, self._widened_at = hub + 1, None
        elif self._widened_at is None or now - self._widened_at >= _WIDEN_SECONDS:
            self._width, self._widened_at = min(2 * self._width, self._worker), now
        candidates = set(range(min(self._width, self._worker)))
        self.recipients, self.clients = candidates & up, self._reporters & up
        self._attached = {one: workers for one, workers in self._attached.items() if one in self.recipients}
        self._asked_at = {one: self._asked_at.get(one, now) for one in self.recipients}
        self._doubted_at = {one: since for one, since in self._doubted_at.items() if one not in up}
        self.links = candidates | self._reporters | self._kept | self._doubted_at.keys()
        blocked = {one for one, since in self._doubted_at.items() if now - since >= self._timeout_seconds}
        through_hub = set() if hub is None else self._attached.get(hub, set())
        self.reaches = (through_hub | self.clients) - blocked - {self._worker}
        self.needs_digest = bool(self.recipients - self._attached.keys())
        is_widening = hub is None and self._width < self._worker
        self.is_searching = self.needs_digest or is_widening or len(blocked) < len(self._doubted_at)
        self._expected -= self.reaches
        self.is_settling = bool(self._expected) and now < self._expected_until

    def note_report(self, worker: int, is_client: bool) -> None:
        """See `Routing`."""
        (self._reporters.add if is_client else self._reporters.discard)(worker)

    def note_digest(self, hub: int, attached: Iterable[int]) -> None:
        """See `Routing`."""
        self._attached[hub] = set(attached)

    def keep_link(self, worker: int) -> None:
        """See `Routing`."""
        self._kept.add(worker)

    def doubt(self, worker: int, now: float) -> None:
        """See `Routing`."""
        if worker != self._worker:
            self._doubted_at.setdefault(worker, now)

    def _choose_hub(self, now: float, up: Set[int], incompatible: Set[int]) -> int | None:
        for one in sorted(up - incompatible):
            is_overdue = now - self._asked_at.get(one, now) >= self._timeout_seconds
            if one < self._worker and (one in self._attached or not is_overdue):
                return one
        return None
