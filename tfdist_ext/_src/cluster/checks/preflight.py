"""Were all tasks of the job started with the same settings?

Each task describes itself in a small record of plain values, transport carries the records, and the
comparison here is pure. What is compared is what would otherwise silently train another model.
"""

from __future__ import annotations

import functools
import importlib.metadata
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

from absl import logging

from tfdist_ext._src.base import package, task_comparison
from tfdist_ext._src.base.errors import ConfigurationMismatchError
from tfdist_ext._src.base.task_comparison import Difference, Record
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.checks import arguments, program
from tfdist_ext._src.cluster.specification import ClusterSpecification

# Raise it when tasks of two versions can no longer talk to each other.
PROTOCOL_VERSION = 2

# These fields are not compared for equality.
_CONTEXT = frozenset(
    ["task", "rank", "host", "may_differ", "on_mismatch", "main_script", "arguments", "flags"]
)
# With one of these different the tasks cannot work together at all: no argument turns it into a warning.
_STRUCTURAL = frozenset(["protocol_version", "world_size"])
# The tasks of `tfdist-ext train` run different collectives if any other of its flags differs.
_HARMLESS_FLAGS = frozenset(["--seed"])

_FIXES = {
    "protocol_version": "Install the same version of tfdist_ext on every machine.",
    "world_size": "Give every task the same `cluster` in TF_CONFIG, and restart all tasks.",
    "rank": "Give every task a unique index in TF_CONFIG.",
    "task": "Give every task a unique index in TF_CONFIG.",
    "tfdist_ext_version": "Install the same version of tfdist_ext on every machine.",
    "tensorflow_version": "Install the same version of TensorFlow on every machine.",
    "keras_version": "Install the same version of Keras on every machine.",
    "python_version": "Use the same minor version of Python on every machine.",
    "main_script_sha256": "Copy the same training script to every machine, and restart all tasks.",
    "seed": "Call `keras.utils.set_random_seed` with the same number in every task.",
    "keras_floatx": "Call `keras.config.set_floatx` with the same value in every task.",
    "keras_backend": "Set KERAS_BACKEND to the same value in every task.",
}


def describe_this_task(
    cluster: ClusterSpecification, *, seed: int | None = None, main_script: str | None = None
) -> dict[str, Any]:
    """Builds the record that this task shows to the others.

    Runs on: every task.

    Args:
        cluster: The cluster as this task sees it.
        seed: The global random seed, or None if none was set.
        main_script: Path of the script to hash; None finds the one that Python runs, if there is one.

    Returns:
        A dictionary of JSON values. A fact that this task does not have (no script in a notebook, Keras
        not imported) is left out, and then not compared.
    """
    facts = {
        "task": str(cluster.task),
        "rank": cluster.rank if cluster.task in cluster.training_tasks else None,
        "protocol_version": PROTOCOL_VERSION,
        "world_size": cluster.world_size,
        **versions(),
        **program.describe(main_script),
        **context(),
        **_keras_settings(),
    }
    record = {name: value for name, value in facts.items() if value is not None}
    # That no seed was set is a fact of its own: one task seeded and another not is a mistake.
    return {**record, "seed": seed, environment.BUCKET_BYTES: environment.bucket_bytes()}


def versions() -> dict[str, str | None]:
    """Returns the fields of this task's record that name installed versions; None for a missing package."""
    return {
        "tfdist_ext_version": package.VERSION,
        "tensorflow_version": _version("tensorflow", "tensorflow-cpu", "tensorflow-tpu", "tf-nightly"),
        "keras_version": _version("keras", "keras-nightly"),
        # The patch level changes no model.
        "python_version": f"{sys.version_info.major}.{sys.version_info.minor}",
    }


def context(on_mismatch: str = "error") -> dict[str, Any]:
    """Returns the fields of this task's record that say where it runs and which differences it allows."""
    patterns = (environment.variable(task_comparison.MAY_DIFFER) or "").split(",")
    return {
        "host": socket.gethostname(),
        "may_differ": [pattern.strip() for pattern in patterns if pattern.strip()],
        "on_mismatch": on_mismatch,
    }


def allows_difference(name: str) -> bool:
    """Returns whether the user accepts a resume that is inexact in the named way."""
    return name in context()["may_differ"]


def how_to_continue(name: str) -> str:
    """Returns the sentence that ends the message about a resume that `allows_difference` can permit."""
    return f"To continue in spite of that, set {task_comparison.MAY_DIFFER}={name}."


def check_records(
    records: Sequence[Mapping[str, Any]], *, on_mismatch: Literal["error", "warn"] = "error"
) -> None:
    """Compares the records of all tasks; pure.

    Args:
        records: One of each task, from `describe_this_task`.
        on_mismatch: `"warn"` logs differences instead of raising. Different protocol versions, world sizes or flags
            of `tfdist-ext train`, and duplicate ranks, are always errors.

    Raises:
        ConfigurationMismatchError: A field differs. The message names the first such field, both tasks, both
            values and the fix, and lists every other field that differs.
        ValueError: `on_mismatch` is neither of the two.

    Example:
        >>> check_records([{"task": "worker:0", "seed": 1}, {"task": "worker:1", "seed": 1}])
    """
    if on_mismatch not in ("error", "warn"):
        raise ValueError(f"Argument `on_mismatch` must be 'error' or 'warn'; received {on_mismatch!r}.")
    _refuse_twins(records)
    # Sorting is stable: within both groups the order of the fields stays.
    found = sorted(_mismatches(records), key=lambda error: not _is_structural(error.field))
    if found and (on_mismatch == "error" or _is_structural(found[0].field)):
        if others := ", ".join(error.field for error in found[1:]):
            found[0].args = (f"{found[0]} These differ too: {others}.",)
        raise found[0]
    for error in found:
        logging.warning("%s", error)


def compare_modules(group: task_comparison.Group) -> None:
    """Compares the local modules that the tasks have imported so far; see `check_modules`. Runs on: every task."""
    if modules := task_comparison.gather_if_different(group, program.local_modules(), name="program/modules"):
        check_modules(task_comparison.records_of(group), modules)


def check_modules(records: Sequence[Record], modules: Sequence[Mapping[str, str]]) -> None:
    """Compares the results of `program.local_modules`. A module that only one task has imported is no difference.

    Raises:
        ConfigurationMismatchError: A module differs, and no task has `on_mismatch="warn"`.
    """
    found = [
        one
        for one in task_comparison.differences(modules)
        if not task_comparison.may_differ(records, one.key)
    ]
    if not found:
        return
    names = [one.key for one in found]
    more = f" These differ too: {', '.join(names[1:11])}{', ...' * (len(names) > 11)}." if names[1:] else ""
    remedy = f"Copy the same code to every host. {task_comparison.how_to_allow(names[0])}{more}"
    error = _error(records, found[0], "module", f"the file `{names[0]}`", remedy)
    if not any(record.get("on_mismatch") == "warn" for record in records):
        raise error
    _warn_once(str(error))


def _is_structural(field: str) -> bool:
    return field in _STRUCTURAL or (field.startswith("flag ") and field.split()[1] not in _HARMLESS_FLAGS)


def _mismatches(records: Sequence[Record]) -> Iterator[ConfigurationMismatchError]:
    """Yields an error for each field, flag and argument that differs and is not allowed to."""
    fields = [{name: value for name, value in record.items() if name not in _CONTEXT} for record in records]
    for found in task_comparison.differences(fields):
        remedy = _FIXES.get(found.key, "Start every task with the same value.")
        scripts = list(dict.fromkeys(records[rank].get("main_script", "") for rank in found.ranks))
        if found.key != "main_script_sha256" or not all(scripts):
            yield _error(records, found, found.key, found.key, remedy, repr)
        elif not task_comparison.may_differ(records, *scripts):
            subject = f"the script `{'` and `'.join(scripts)}` ({found.key})"
            yield _error(
                records, found, found.key, subject, f"{remedy} {task_comparison.how_to_allow(scripts[0])}"
            )
    flags = _by_name(records, "flags", lambda name, record: record["flags"].get(name))
    for found in task_comparison.differences(flags):
        if _is_structural(field := f"flag {found.key}") or not task_comparison.may_differ(records, found.key):
            subject = f"the flag `{found.key}` of `tfdist-ext train`"
            yield _error(records, found, field, subject, "Start every task with the same flags.", _shown)
    given = _by_name(records, "arguments", arguments.Argument.of)
    for found in task_comparison.differences(given, arguments.Argument.agrees_with):
        if not task_comparison.may_differ(records, *arguments.spellings(found.key)):
            texts = found.showing(*(argument.text for argument in found.values))
            remedy = f"Start every task with the same arguments. {task_comparison.how_to_allow(found.key)}"
            yield _error(
                records, texts, f"argument {found.key}", f"the script's `{found.key}`", remedy, _shown
            )


def _error(
    records: Sequence[Record],
    difference: Difference,
    field: str,
    subject: str,
    remedy: str,
    show: Callable[[Any], str] | None = None,
) -> ConfigurationMismatchError:
    """Builds the error for a difference. Without `show`, the values are digests that the message omits."""
    (one, other), (value, other_value) = task_comparison.tasks_of(records, difference), difference.values
    values = f": {show(value)} on {one}, {show(other_value)} on {other}" if show else ""
    problem = f"Tasks {one} and {other} differ in {subject}{values}."
    return task_comparison.mismatch(records, difference, field=field, problem=problem, remedy=remedy)


def _by_name(
    records: Sequence[Record], field: str, value: Callable[[str, Record], object]
) -> list[dict[str, object]]:
    """Gives each task that has a field an item for every name that occurs in it on any task."""
    names = dict.fromkeys(name for record in records for name in record.get(field, ()))
    return [{name: value(name, record) for name in names} if field in record else {} for record in records]


def _shown(argument: str | None) -> str:
    return "absent" if argument is None else repr(argument) if argument else "given"


@functools.cache
def _warn_once(message: str) -> None:
    logging.warning("%s", message)


def _refuse_twins(records: Sequence[Mapping[str, Any]]) -> None:
    """Two processes that both believe to be worker:1 would each train and both write."""
    for field in ("task", "rank"):
        seen: dict[Any, Mapping[str, Any]] = {}
        for record in records:
            value = record.get(field)
            if value is not None and value in seen:
                raise ConfigurationMismatchError(
                    f"Two processes have the same {field} {value!r} (tasks "
                    f"{seen[value].get('task', '?')} and {record.get('task', '?')}). {_FIXES[field]}",
                    field=field,
                    tasks=(seen[value].get("task", "?"), record.get("task", "?")),
                    values=(value, value),
                )
            seen[value] = record


@functools.cache
def _version(*distributions: str) -> str | None:
    """Version of the first of these distributions that is installed, without importing it."""
    for distribution in distributions:
        try:
            return importlib.metadata.version(distribution)
        except importlib.metadata.PackageNotFoundError:
            continue
    return None


def _keras_settings() -> dict[str, Any]:
    """Reads what a user may have set; a Keras that nobody imported has its defaults everywhere."""
    keras = sys.modules.get("keras")
    if keras is None or not hasattr(keras, "config"):
        return {}
    return {"keras_floatx": keras.config.floatx(), "keras_backend": keras.config.backend()}
