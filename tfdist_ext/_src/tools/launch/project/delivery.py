"""Puts the results of a job into the launcher's directory, without overwriting anything that the job has not seen."""

from __future__ import annotations

import itertools
import os
import pathlib
import re
import shutil
from collections.abc import Mapping
from typing import NamedTuple

from tfdist_ext._src.tools.launch.project import entries
from tfdist_ext._src.tools.launch.project.entries import Kind
from tfdist_ext._src.tools.launch.project.ledger import Ledger
from tfdist_ext._src.tools.launch.project.workspace import Result

# Where results go that would overwrite something.
FOLDER = re.compile(r"results-\d{8}-\d{6}-[0-9a-f]{4}(-\d+)?")


class Delivery(NamedTuple):
    """What has become of the results.

    Attributes:
        placed: The files that were created or replaced.
        conflicts: The files that differ from what the job started with.
        folder: Has the job's versions of those, with the other results of their top directories.
        deleted: The results of earlier jobs that the job has removed.
        kept: The user's files that the job has removed on its host.
    """

    placed: list[str]
    conflicts: list[str]
    folder: str
    deleted: list[str]
    kept: list[str]


def deliver(
    root: pathlib.Path,
    job: str,
    results: Mapping[str, Result],
    staged: Mapping[str, pathlib.Path],
    removed: Mapping[str, str],
) -> Delivery:
    """Moves results into a directory.

    Args:
        root: The directory.
        job: The ID of the job.
        results: The results with their contents.
        staged: The downloaded file of each result that is not a link.
        removed: See `Workspace.removed`. Only the unchanged results of earlier jobs are removed here too.
    """
    with Ledger.of(root) as ledger:
        present = {name: ledger.content(name) for name in results}
        new = {name: one for name, one in results.items() if present[name] != one.entry.content}
        conflicts = [name for name, one in new.items() if present[name] not in (None, *one.bases)]
        # A directory such as a SavedModel is valid only as a whole.
        tops = {_top(name) for name in conflicts}
        aside = {name: one for name, one in results.items() if _top(name) in tops}
        folder = _folder_for(job, aside, ledger)
        placed = [name for name in new if name not in aside]
        ledger.results |= {name: one.entry.content for name, one in results.items() if name not in aside}
        targets = {name: root / name for name in placed} | {name: root / folder / name for name in aside}
        # Links come last, so that nothing is written through them.
        for name in sorted(targets, key=lambda name: name not in staged):
            _move(results[name], staged.get(name), targets[name])
        if aside:
            (root / folder / ".gitignore").write_text("*\n")
        gone = [
            name for name, old in removed.items() if _top(name) not in tops and ledger.content(name) == old
        ]
        deleted = [name for name in gone if ledger.results.get(name) == removed[name]]
        for name in deleted:
            (root / name).unlink()
        return Delivery(placed, conflicts, folder, deleted, sorted(set(gone) - set(deleted)))


def _top(name: str) -> str:
    return name.partition("/")[0]


def _folder_for(job: str, results: Mapping[str, Result], ledger: Ledger) -> str:
    """Returns the folder of an earlier fetch, unless the user has changed a file in it."""
    for number in itertools.count(1):
        folder = f"results-{job}" + f"-{number}" * (number > 1)
        if all(
            ledger.content(f"{folder}/{name}") in (None, one.entry.content) for name, one in results.items()
        ):
            break
    return folder


def _move(result: Result, source: pathlib.Path | None, target: pathlib.Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    draft = target.with_name(f"{entries.TEMPORARY}{os.getpid()}")
    if source is None:
        draft.symlink_to(result.entry.content)
    else:
        shutil.move(source, draft)  # A link may lead to another file system.
        if target.is_file():
            shutil.copymode(target, draft)
        if result.entry.kind == Kind.EXECUTABLE:
            draft.chmod(draft.stat().st_mode | 0o100)
    draft.replace(target)
