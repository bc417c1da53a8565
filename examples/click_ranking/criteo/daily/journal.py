"""Records the days that have been trained, in `days.json`."""

import dataclasses
import json
from collections.abc import Sequence

import tensorflow as tf

from examples.click_ranking.criteo.daily.model import Table


@dataclasses.dataclass(frozen=True, kw_only=True)
class Day:
    """A finished day.

    Attributes:
        pattern: Its files.
        checkpoints: Its checkpoint directory, relative to the job's directory.
        tables: The tables of its model.
        auc: That of the previous day's model on these files, or None on the first day.
        statistics: The `statistics()` of each `DynamicEmbedding` at the end of the day.
    """

    pattern: str
    checkpoints: str
    tables: list[Table]
    auc: float | None
    statistics: dict[str, dict[str, int]]


def read(directory: str) -> list[Day]:
    """Returns the finished days, in the order of training."""
    if not tf.io.gfile.exists(f"{directory}/days.json"):
        return []
    with tf.io.gfile.GFile(f"{directory}/days.json") as file:
        return [
            Day(**day | {"tables": [Table(**table) for table in day["tables"]]}) for day in json.load(file)
        ]


def write(directory: str, days: Sequence[Day]) -> None:
    """Replaces the record atomically."""
    with tf.io.gfile.GFile(f"{directory}/days.json.partial", "w") as file:
        file.write(json.dumps([dataclasses.asdict(day) for day in days]))
    tf.io.gfile.rename(f"{directory}/days.json.partial", f"{directory}/days.json", overwrite=True)


def pending(patterns: Sequence[str], days: Sequence[Day]) -> list[str]:
    """Returns the patterns that are not among the finished days, each once."""
    finished = {day.pattern for day in days}
    return [pattern for pattern in dict.fromkeys(patterns) if pattern not in finished]
