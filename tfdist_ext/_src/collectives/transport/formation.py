"""Runs the handshake of a mesh over its links, and lets another thread wait for the result."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.cluster.addresses import words_if_elsewhere
from tfdist_ext._src.collectives.transport import framing, topology
from tfdist_ext._src.collectives.transport.addresses import Address, endpoints_of_local_name
from tfdist_ext._src.collectives.transport.framing import Kind
from tfdist_ext._src.collectives.transport.handshake import Handshake, Identity, incomplete
from tfdist_ext._src.collectives.transport.routes import Routes

_ROSTER_SECONDS = 1.0


class Formation:
    """The start of one task.

    Attributes:
        handshake: The protocol's state.
        first_peers: The ranks that this task shakes hands with.
        is_over: Set once the group has formed, or has failed to.
        error: Why it has failed, or None.
    """

    def __init__(self, identity: Identity, addresses: Sequence[Address], routes: Routes):
        self._rank, self._names, self._addresses, self._routes = (
            identity.rank,
            identity.task_names,
            addresses,
            routes,
        )
        self._sends_roster = topology.is_large(len(addresses)) and self._rank == topology.HUB
        self._roster_sent_at = 0.0
        self._greeted: set[int] = set()
        self.handshake = Handshake(identity)
        self.first_peers = frozenset(topology.first_peers(self._rank, len(addresses)))
        self.is_over = threading.Event()
        self.error: Exception | None = None

    def wait(self, timeout_seconds: float, notice_seconds: float) -> list[dict[str, Any]]:
        """See `Mesh.start`. Any thread."""
        begin, name = time.monotonic(), self._names[self._rank]
        while not self.is_over.wait(
            max(0.0, min(notice_seconds, timeout_seconds) - (time.monotonic() - begin))
        ):
            waited = time.monotonic() - begin
            missing = [f"{self._names[rank]} at {self._addresses[rank]}" for rank in self.handshake.missing]
            if waited >= timeout_seconds:
                own = self._addresses[self._rank]
                remark = words_if_elsewhere(str(own))
                if endpoints := endpoints_of_local_name(own, self._addresses)[1:]:
                    remark = (
                        f" {own.host} resolves to loopback here, so this task listens at {endpoints[0]}. If the "
                        "others know it by another address, put IP addresses in TF_CONFIG."
                    )
                raise self.handshake.mismatch or incomplete(missing, name, timeout_seconds, remark)
            if waited >= notice_seconds:
                logging.warning("%s has waited %.0f s for %s.", name, waited, topology.listed(missing))
                notice_seconds = waited + 10.0
        if self.error is not None:
            raise self.error
        return json.loads(json.dumps(self.handshake.hellos))

    def greet(self, rank: int) -> None:
        """Sends `HELLO` over a link that has come up, if the peer expects one."""
        if rank in self.first_peers:
            self._greeted.add(rank)
            self._routes.send_fields(self.handshake.link_up(rank))

    def advance(self, now: float) -> bool:
        """Sends the hub's roster when it is due, and returns whether the start is over."""
        mismatch = self.handshake.mismatch
        if mismatch is None:
            is_over = not self.handshake.missing
        else:
            # The other task should learn of the disagreement too, so it must have had our HELLO first.
            other = self._names.index(mismatch.tasks[1])
            is_over = other in self._greeted or other not in self.first_peers
        if self._sends_roster and (is_over or now - self._roster_sent_at >= _ROSTER_SECONDS):
            self._roster_sent_at, roster = now, memoryview(framing.pack_compressed(self.handshake.roster()))
            for rank in self._routes.links.up:
                self._routes.send(rank, Kind.ROSTER, payload=roster)
        if is_over:
            self.error = mismatch
            self.is_over.set()
        return is_over
