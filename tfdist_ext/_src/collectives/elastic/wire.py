"""Encodes statuses. The generations in them list all workers, so a message holds each one once."""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Iterable, Mapping
from typing import Any

from tfdist_ext._src.collectives.elastic.generation import Generation, Phase, Process, Status, Workers


def pack(statuses: Iterable[Status]) -> dict[str, Any]:
    """Returns the JSON fields of statuses."""
    numbers: dict[Generation, int] = {}

    def number(generation: Generation | None) -> int | None:
        return None if generation is None else numbers.setdefault(generation, len(numbers))

    rows = [
        vars(one)
        | {
            "last": number(one.last),
            "accepted": number(one.accepted),
            "attempts": [*map(number, one.attempts)],
        }
        for one in statuses
    ]
    return {"statuses": rows, "generations": [*map(_to_text, numbers)]}


def unpack(fields: Mapping[str, Any], known: Mapping[int, Status]) -> list[Status]:
    """Reverses `pack`, and reuses the statuses in `known` that have not changed.

    Raises:
        ValueError, TypeError, LookupError: The fields are malformed.
    """
    generations = [*map(_from_text, fields["generations"])]

    def parse(row: Mapping[str, Any]) -> Status:
        process, version = Process(*map(int, row["process"])), int(row["version"])
        if (same := known.get(process.worker)) and (same.process, same.version) == (process, version):
            return same
        return Status(
            process=process,
            version=version,
            phase=Phase(row["phase"]),
            offer=int(row["offer"]),
            address=str(row["address"]),
            count=row["count"],
            is_ready=bool(row["is_ready"]),
            last=None if row["last"] is None else generations[row["last"]],
            attempts=tuple(generations[number] for number in row["attempts"]),
            accepted=None if row["accepted"] is None else generations[row["accepted"]],
            horizon=tuple(row["horizon"]),
            reaches=Workers(row["reaches"]),
            evicts=row["evicts"] and Process(*row["evicts"]),
        )

    return [*map(parse, fields["statuses"])]


@functools.lru_cache(maxsize=32)
def _to_text(generation: Generation) -> str:
    return json.dumps(
        {field.name: getattr(generation, field.name) for field in dataclasses.fields(generation)}
    )


# Equal generations also become one object, which makes comparing them cheap.
@functools.lru_cache(maxsize=32)
def _from_text(text: str) -> Generation:
    return Generation.from_json(json.loads(text))
