"""The stored description of a model's settings, and its comparison with another one."""

from __future__ import annotations

import dataclasses
import functools
import json
import zlib
from collections.abc import Mapping

DIGEST = "#"
"""Starts a text, or the end of a subject, that would mean nothing in a message."""
UNREADABLE = "possibly "
PLATFORM = "the platform"
_MAX_BYTES = 1 << 28


@dataclasses.dataclass
class SavedSettings:
    """Texts by subject. Only subjects that two descriptions share are compared, because releases add some.

    Attributes:
        model: The layers, losses and optimizers, with their arguments.
        other: Custom code, the numbers that it uses, and further values that may or may not matter.
    """

    model: dict[str, str] = dataclasses.field(default_factory=dict)
    other: dict[str, str] = dataclasses.field(default_factory=dict)

    @functools.cached_property
    def stored(self) -> bytes:
        """The form for a checkpoint."""
        return zlib.compress(json.dumps([self.model, self.other]).encode())

    @classmethod
    def parse(cls, stored: bytes | None) -> SavedSettings:
        """Returns the settings that were `stored`, or empty ones."""
        return cls(*json.loads(zlib.decompressobj().decompress(stored, _MAX_BYTES))) if stored else cls()

    def changes_since(self, saved: SavedSettings) -> list[str]:
        """Returns a phrase for each difference."""
        return [*changes(self.model, saved.model).values(), *changes(self.other, saved.other).values()]


def changes(now: Mapping[str, str], saved: Mapping[str, str]) -> dict[str, str]:
    """Returns a phrase by subject for each one that both have, with different texts, or that one could not read."""
    unreadable = sorted(subject for subject in now.keys() ^ saved.keys() if subject.startswith(UNREADABLE))
    return {subject: subject for subject in unreadable} | {
        subject: subject.partition(DIGEST)[0]
        if text.startswith(DIGEST) or saved[subject].startswith(DIGEST)
        else f"{subject} (from {saved[subject]} to {text})"
        for subject, text in now.items()
        if saved.get(subject, text) != text
    }
