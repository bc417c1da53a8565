"""Compares values between the tasks of a job, and builds the error for a difference.

Every function that takes a group is a collective: all tasks call it, and all reach the same result. Values are JSON. A
task's *record* is what it announced when it connected; see `cluster/checks/preflight.py`.
"""

from __future__ import annotations

import fnmatch
import hashlib
import json
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from tfdist_ext._src.base.errors import ConfigurationMismatchError

MAY_DIFFER = "TFDIST_EXT_MAY_DIFFER"
"""The environment variable with comma-separated patterns of the arguments and files that may differ."""

Record = Mapping[str, Any]


class Group(Protocol):
    """The part of a process group that comparisons use."""

    @property
    def rank(self) -> int:
        """The position of this task."""

    @property
    def task_names(self) -> Sequence[str]:
        """The names of all tasks, by rank."""

    @property
    def hellos(self) -> Sequence[Record]:
        """What each task announced, by rank."""

    def all_gather_bytes(self, payload: bytes, *, name: str) -> list[bytes]:
        """Returns the payload of every task, by rank."""


class Difference(NamedTuple):
    """An item, the positions of two tasks that disagree about it, and their values."""

    key: Any
    ranks: tuple[int, int]
    values: tuple[Any, Any]

    def showing(self, value: object, other_value: object) -> Difference:
        """Returns this difference with the values that its error should report."""
        return Difference(self.key, self.ranks, (value, other_value))


def gather(group: Group, value: object, *, name: str) -> list[Any]:
    """Returns the value of every task, by rank."""
    return [json.loads(answer) for answer in group.all_gather_bytes(json.dumps(value).encode(), name=name)]


def is_same(group: Group, value: object, *, name: str) -> bool:
    """Returns whether all tasks have the same value. Only a digest is transferred."""
    digest = hashlib.blake2b(json.dumps(value).encode(), digest_size=16).digest()
    return len(set(group.all_gather_bytes(digest, name=name))) == 1


def is_true_everywhere(group: Group, condition: bool, *, name: str) -> bool:
    """Returns whether a condition holds on all tasks."""
    return all(gather(group, bool(condition), name=name))


def gather_if_different(group: Group, value: object, *, name: str) -> list[Any]:
    """Like `gather`, but returns an empty list if all values are the same, without transferring them."""
    return [] if is_same(group, value, name=name) else gather(group, value, name=f"{name}/details")


def differences(
    items: Sequence[Mapping[Any, Any]], agree: Callable[[Any, Any], bool] = operator.eq
) -> Iterator[Difference]:
    """Yields, for each key, the first task that disagrees with the first one that has the key.

    Example:
        >>> list(differences([{"a": 1}, {"a": 1, "b": 2}, {"b": 3}]))
        [Difference(key='b', ranks=(1, 2), values=(2, 3))]
    """
    for key in dict.fromkeys(key for of_task in items for key in of_task):
        first, *others = (rank for rank, of_task in enumerate(items) if key in of_task)
        odd = next((rank for rank in others if not agree(items[first][key], items[rank][key])), None)
        if odd is not None:
            yield Difference(key, (first, odd), (items[first][key], items[odd][key]))


def first_difference(group: Group, value: object, *, name: str) -> Difference | None:
    """Returns the first task whose value is not that of rank 0, or None."""
    return next(differences([{name: one} for one in gather(group, value, name=name)]), None)


def records_of(group: Group) -> list[Record]:
    """Returns the record of every task, by rank. Does not communicate."""
    return [{**hello, "task": task} for hello, task in zip(group.hellos, group.task_names, strict=True)]


def may_differ(records: Sequence[Record], *names: str) -> bool:
    """Returns whether any task allows a difference in an item with one of these names, or paths that end in one."""
    patterns = {pattern for record in records for pattern in record.get("may_differ", ())}
    return any(
        name == pattern or fnmatch.fnmatchcase(f"/{name}", f"*/{pattern.removeprefix('/')}")
        for name in names
        for pattern in patterns
    )


def how_to_allow(name: str) -> str:
    """Returns the sentence that ends the message about an item that `may_differ` can exempt."""
    return f"If the difference is intended, set {MAY_DIFFER}='{name}' on every task."


def tasks_of(records: Sequence[Record], difference: Difference) -> tuple[str, str]:
    """Returns the names of the two tasks of a difference."""
    one, other = (records[rank].get("task", "?") for rank in difference.ranks)
    return one, other


def mismatch(
    records: Sequence[Record], difference: Difference, *, field: str, problem: str, remedy: str
) -> ConfigurationMismatchError:
    """Returns the error for a difference. It names the hosts, unless the two tasks share one."""
    tasks = tasks_of(records, difference)
    one, other = (records[rank].get("host") for rank in difference.ranks)
    hosts = f" {tasks[0]} runs on host {one}, and {tasks[1]} on host {other}."
    return ConfigurationMismatchError(
        f"{problem}{hosts if one and other and one != other else ''} {remedy}",
        field=field,
        tasks=tasks,
        values=difference.values,
    )
