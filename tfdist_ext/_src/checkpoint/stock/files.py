"""Finds the checkpoint of a `tf.train.CheckpointManager`, and makes it readable on all workers."""

from __future__ import annotations

import contextlib
import os
import pathlib
import re
import tempfile
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.format import state_file
from tfdist_ext._src.checkpoint.format.bundle import verify_bundle
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.draft import checksum_of_file
from tfdist_ext._src.checkpoint.format.manifest import newest_first
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.workers import relay
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import text_of

_FILE = re.compile(r"(.+)\.(index|data-\d{5}-of-\d{5})")
_ERRORS = errors.CheckpointMismatchError, errors.CheckpointCorruptError, errors.CheckpointError


class Bundle(NamedTuple):
    """A checkpoint: its `path` for messages, and the `prefix` at which this worker reads it."""

    path: str
    prefix: str


def number_of(name: str) -> int:
    """Returns the number at the end of a checkpoint's name, or 0."""
    return int(match[1]) if (match := re.search(r"-(\d+)$", name)) else 0


def state_of(directory: Directory) -> Any:
    """Returns the `CheckpointState` that TensorFlow has written to a directory, or None."""
    text = directory.read_state_file()
    return None if not text or state_file.target_of(text) else compat.parse_checkpoint_state(text)


def warn_of_ignored(directory: Directory) -> None:
    """Warns if TensorFlow has saved to a directory after the newest checkpoint of this package."""
    try:
        state = state_of(directory)
        records = newest_first(directory.records()) if state else []
    except errors.CheckpointError as error:  # Only the chief gets here, so it must not raise.
        logging.warning("Cannot check for a newer `tf.train.Checkpoint`: %s", error)
        return
    for record in records[:1]:
        assert record.manifest is not None
        times = list(state.all_model_checkpoint_timestamps)
        if not times and directory.is_local:
            times = [os.path.getmtime(os.path.join(directory.path, state_file.NAME))]
        if not times or max(times) > record.manifest.created_unix_seconds:
            logging.warning(
                "The `tf.train.Checkpoint` %s in %s is ignored, although it may be newer than step %d. To continue "
                "from it, move the `checkpoint-*` folders away.",
                state.model_checkpoint_path, directory.path, record.step,
            )  # fmt: skip


def together(workers: Participants, action: Callable[[], Any]) -> list[Any]:
    """Runs an action on every worker, and returns all results, which are plain data. If one fails, all raise."""
    result, failure, problem = None, None, None
    try:
        result = action()
    except errors.CollectiveError:
        raise
    except Exception as error:  # noqa: BLE001 - raised on all workers
        kind = next((number for number, one in enumerate(_ERRORS) if isinstance(error, one)), -1)
        failure, problem = error, [kind, text_of(error)]
    answers = workers.gather([result, problem], "stock checkpoint", stream="restore")
    for name, (_, problem) in zip(workers.task_names, answers, strict=True):
        if problem is not None:
            raise failure or _ERRORS[problem[0]](f"{name}: {problem[1]}")
    return [result for result, _ in answers]


@contextlib.contextmanager
def opened(workers: Participants, directory: Directory, number: int | None = None) -> Iterator[Bundle | None]:
    """Yields the latest checkpoint, or the one with a number, after verifying it. Runs on every worker.

    Yields None if the directory has none, or has checkpoints of this package, which take precedence.

    Raises:
        CheckpointCorruptError: Its files are missing or damaged.
        CheckpointMismatchError: It has no object graph.
    """
    with contextlib.ExitStack() as stack:
        folder = directory.path

        def use_temporary_folder() -> None:
            nonlocal folder
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="checkpoint-"))

        def find() -> list[Any] | None:
            if workers.index or (found := _find(directory, number)) is None:
                return None
            name, files = found
            if not directory.is_local:
                use_temporary_folder()
                for file in files:
                    FsspecStore(directory.path).get_file(file, os.path.join(folder, file))
            _verify(Bundle(f"{directory.path}/{name}", os.path.join(folder, name)))
            return [name, _identity(folder, name, files)]

        def lacks_files() -> bool:
            with contextlib.suppress(OSError):
                if _identity(folder, name, list(identity["sizes"])) == identity:
                    return False
            use_temporary_folder()
            return True

        if (found := together(workers, find)[0]) is None:
            yield None
            return
        name, identity = found
        if targets := [worker for worker, lacks in enumerate(together(workers, lacks_files)) if lacks]:
            sizes = identity["sizes"]
            together(
                workers,
                lambda: relay.copy_files(workers, sizes, folder, source=0, targets=targets, stream="restore"),
            )
        yield Bundle(f"{directory.path}/{name}", os.path.join(folder, name))


def _identity(folder: str, name: str, files: list[str]) -> dict[str, Any]:
    sizes = {file: os.path.getsize(os.path.join(folder, file)) for file in files}
    return {"sizes": sizes, "index": checksum_of_file(os.path.join(folder, f"{name}.index"))}


def _find(directory: Directory, number: int | None) -> tuple[str, list[str]] | None:
    """Returns the name and the files of a checkpoint."""
    gone = state_file.target_of(directory.read_state_file())  # First, because a job may be saving.
    if directory.records():
        return None
    if gone:
        raise errors.CheckpointCorruptError(
            f"A run has saved {gone} in {directory.path}, but the directory has no checkpoint now. Put it back to "
            "resume. To start a new run, choose another directory, or delete this one.",
            path=directory.path,
        )
    bundles: dict[str, list[str]] = {}
    for match in filter(None, map(_FILE.fullmatch, directory.names())):
        bundles.setdefault(match[1], []).append(match[0])
    present = sorted((name for name, files in bundles.items() if files[1:]), key=number_of)
    if (state := state_of(directory)) is None:
        if present and directory.read_state_file() is not None:
            raise _unusable(f"{directory.path}/{state_file.NAME}", f"It names none of {present}.")
        if present:
            logging.warning(
                "The `tf.train.Checkpoint` files in %s are ignored, because no file `checkpoint` names one of them. To "
                'start from one, create that file with the line: model_checkpoint_path: "%s"',
                directory.path, present[-1],
            )  # fmt: skip
        return None
    # An absolute path is stale once the directory has been moved or copied.
    name = pathlib.PureWindowsPath(state.model_checkpoint_path).name
    if number is not None:
        name = f"{name.rpartition('-')[0]}-{number}"
    if name not in present:
        raise _unusable(f"{directory.path}/{name}", f"Its files are missing; the directory has {present}.")
    return name, bundles[name]


def _verify(bundle: Bundle) -> None:
    if problem := verify_bundle(bundle.prefix):
        raise _unusable(bundle.path, problem)
    if not tf.train.load_checkpoint(bundle.prefix).has_tensor(compat.OBJECT_GRAPH_KEY):
        raise errors.CheckpointMismatchError(
            f"{bundle.path} is a name-based checkpoint of TensorFlow 1, so it has no objects to match. Assign its "
            "values from `tf.train.load_checkpoint`, and save to another directory."
        )


def _unusable(path: str, problem: str) -> errors.CheckpointCorruptError:
    return errors.CheckpointCorruptError(
        f"The `tf.train.Checkpoint` {path} cannot be read, so nothing was restored. {problem}\nSet "
        "`model_checkpoint_path` in the file `checkpoint` to an intact one, or use another directory for a new run.",
        path=path,
    )
