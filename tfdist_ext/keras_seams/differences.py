"""Reports, in one warning, what makes the results of this job differ from those of one process."""

from __future__ import annotations

_remedies: dict[str, str] = {}


def note(cause: str, remedy: str) -> None:
    """Records a cause of differences. It may be called repeatedly, from any thread, and while a step is traced.

    Args:
        cause: A clause without a final period, such as "the input is sharded by file". Each is reported once.
        remedy: A lowercase imperative without a final period, such as "set the `DATA` sharding policy".
    """
    _remedies.setdefault(cause, remedy)
