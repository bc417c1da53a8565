"""Which checkpoints does a directory hold, and are they whole?

`layout.py` says what the names mean, `draft.py` in which order a checkpoint is written. A reader, such as an
evaluator on another machine, needs no lock: a checkpoint appears and vanishes by one atomic rename, and is never
changed in between.
"""

from __future__ import annotations

import abc
import contextlib
import functools
import os
import time
from collections.abc import Callable, Collection, Sequence

from absl import logging

from tfdist_ext._src.base.errors import CheckpointError
from tfdist_ext._src.checkpoint.format import chains, state_file
from tfdist_ext._src.checkpoint.format.draft import BUNDLE_DATA, Draft, checksum_of_file
from tfdist_ext._src.checkpoint.format.file_system import (
    FileSystem,
    LocalFileSystem,
    explain,
    make_folders,
    remove_tree,
)
from tfdist_ext._src.checkpoint.format.layout import (
    ATTACHED,
    COMMITTED,
    DELETED,
    DRAFT,
    delete_folder,
    new_attempt,
    parse_name,
    read_record,
    set_folder_aside,
)
from tfdist_ext._src.checkpoint.format.manifest import (
    CRC32C_PER_TENSOR,
    CheckpointRecord,
    FileRecord,
    newest_first,
)

_MOST_LOOKS = 10
# Returns the steps to keep, given the readable checkpoints.
Keeps = Callable[[Sequence[CheckpointRecord]], Collection[int]]
# What is wrong with the files of each checkpoint that has been checked, by name.
Problems = dict[str, str | None]


class Directory(abc.ABC):
    """The checkpoints at one location, which many tasks may have open.

    Methods raise `CheckpointError` if the location cannot be read or changed.

    Attributes:
        path: The absolute path, or the URL.
        is_local: Whether it is a local or mounted directory rather than an object store.
    """

    path: str
    is_local: bool

    @abc.abstractmethod
    def begin(self, step: int, attempt: str | None = None) -> Draft:
        """Begins a checkpoint. All writers of one save pass the same `attempt`; None creates a new one."""

    @abc.abstractmethod
    def finish(self) -> None:
        """Returns when all committed checkpoints have reached the location."""

    @abc.abstractmethod
    def records(self) -> list[CheckpointRecord]:
        """Lists the committed checkpoints by step, then date. One with an unreadable manifest has a `problem`."""

    @abc.abstractmethod
    def has(self, record: CheckpointRecord) -> bool:
        """Returns whether a checkpoint still exists, intact or not."""

    @abc.abstractmethod
    def check_files(self, record: CheckpointRecord, *, deep: bool = False) -> str | None:
        """Returns the first mismatch between a checkpoint's own files and its manifest. `deep` reads all tensors."""

    @abc.abstractmethod
    def delete(self, record: CheckpointRecord) -> None:
        """Deletes a checkpoint, if it exists. Readers never see a part of it."""

    @abc.abstractmethod
    def retain(self, keeps: Keeps) -> None:
        """Deletes expired checkpoints. One that cannot be deleted is left for a later call."""

    @abc.abstractmethod
    def set_aside(self, record: CheckpointRecord) -> None:
        """Hides a checkpoint from readers, and keeps its files."""

    @abc.abstractmethod
    def sweep(self, *, older_than_seconds: float = 3600.0, keep_attempts: Collection[str] = ()) -> list[str]:
        """Removes what interrupted saves and deletions left behind, and returns the names. Runs on: chief.

        Args:
            older_than_seconds: A draft that was written to more recently may be another task's, and stays.
            keep_attempts: Attempts that are known to be alive.
        """

    @abc.abstractmethod
    def names(self) -> list[str]:
        """Lists all files and folders at the top level."""

    @abc.abstractmethod
    def read_state_file(self) -> bytes | None:
        """Returns the content of TensorFlow's state file: None if it is missing, and empty if it is a directory."""

    @abc.abstractmethod
    def _write_state_file(self, text: bytes | None) -> None:
        """Replaces that file atomically, or removes it."""

    def _update_state_file(self, without: str | None = None) -> None:
        old = self.read_state_file()
        if (new := state_file.updated(old, self._stored, without)) != old:
            self._write_state_file(new)

    def _stored(self) -> list[CheckpointRecord]:
        """Lists the checkpoints that have reached the location."""
        return self.records()

    def publish(self) -> bool:
        """Points TensorFlow's state file at the newest full checkpoint, or warns and returns False. Needs the lock."""
        try:
            self._update_state_file()
        except Exception as error:  # noqa: BLE001 - every store has its own errors
            logging.warning(
                "%s/%s could not be updated, so `tf.train.latest_checkpoint` is out of date until the next save: %s",
                self.path, state_file.NAME, error,
            )  # fmt: skip
            return False
        return True

    def check(
        self, record: CheckpointRecord, *, deep: bool = False, known: Problems | None = None
    ) -> str | None:
        """Like `check_files`, for a checkpoint and all on which it builds. `known` carries results to further calls."""
        return self._first_problem(record, functools.partial(self.check_files, deep=deep), known)

    def look(self, record: CheckpointRecord, *, known: Problems | None = None) -> str | None:
        """Like `check`, as far as that is possible without a download."""
        return self.check(record, known=known)

    def _first_problem(
        self,
        record: CheckpointRecord,
        problem_of: Callable[[CheckpointRecord], str | None],
        known: Problems | None,
    ) -> str | None:
        known = {} if known is None else known
        links = {one.name: one for one in self.records()} if record.bases else {}
        for name in (record.name, *record.bases):
            link = record if name == record.name else links.get(name)
            if link is None:
                return f"It builds on {name}, which is missing."
            if name not in known:
                known[name] = problem_of(link)
            if known[name] is not None:
                return known[name] if link is record else f"It builds on {name}, where {known[name]}"
        return None

    def newest_first(self) -> list[CheckpointRecord]:
        """Lists the checkpoints in the order in which to try to restore them: by date, whatever their steps.

        Training may have returned to an earlier step. Unreadable ones may be the newest, so they come first.
        """
        records = self.records()
        return [*(record for record in records[::-1] if record.manifest is None), *newest_first(records)]

    @staticmethod
    def _expired(records: Sequence[CheckpointRecord], keeps: Keeps) -> list[CheckpointRecord]:
        readable = [record for record in sorted(records, key=age_order) if record.manifest is not None]
        return chains.expired(readable, set(keeps(readable)))


class CheckpointDirectory(Directory):
    """Checkpoints in a local or mounted directory.

    Args:
        path: The directory, local or mounted. It need not exist; the first save makes it.
        file_system: What carries out the changes.
        verify_bundle: Reads all tensors of a TensorFlow bundle, given its prefix, and returns the problem as one
            sentence, or None. By default `bundle.verify_bundle`, and TensorFlow is imported when it is first needed.
        clock: Returns the time in Unix seconds.

    Raises:
        ValueError: If the path is a URL.
    """

    is_local = True

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        file_system: FileSystem | None = None,
        verify_bundle: Callable[[str], str | None] | None = None,
        clock: Callable[[], float] = time.time,
    ):
        if "://" in os.fspath(path):
            raise ValueError(
                "Argument `path` must be a local or mounted directory, whose renames are atomic; received "
                f"{os.fspath(path)!r}. `TrainingCheckpointManager` takes URLs too, and so does `open_directory`."
            )
        self.path = os.path.abspath(path)
        self._file_system = LocalFileSystem() if file_system is None else file_system
        self._verify_bundle = verify_bundle
        self._clock = clock

    def begin(self, step: int, attempt: str | None = None) -> Draft:
        """See `Directory`."""
        attempt = new_attempt() if attempt is None else attempt
        draft = Draft(self._file_system, self.path, step, attempt, self.publish)
        try:
            make_folders(self._file_system, self.path)
            self._file_system.make_folder(draft.folder)
        except OSError as error:
            raise explain(error, self.path) from error
        return draft

    def records(self) -> list[CheckpointRecord]:
        """See `Directory`. A missing directory holds no checkpoints."""
        for _ in range(_MOST_LOOKS):
            names = [name for name in self.names() if (parse_name(name) or ("",))[0] == COMMITTED]
            read = [read_record(self._file_system, self.path, name) for name in names]
            found = [record for record in read if record is not None]
            # What was deleted after the names were listed was replaced by something that is not among them.
            if len(found) == len(names):
                break
        return sorted(found, key=age_order)

    def check_files(self, record: CheckpointRecord, *, deep: bool = False) -> str | None:
        """See `Directory`."""
        if record.manifest is None:
            return record.problem
        for file in record.manifest.files:
            problem = _problem_of_file(os.path.join(record.path, file.name), file, deep)
            if problem is not None:
                return problem
        matches = [BUNDLE_DATA.fullmatch(file.name) for file in record.manifest.files] if deep else []
        for prefix in sorted({match[1] for match in matches if match}):
            problem = self._problem_of_bundle(os.path.join(record.path, prefix))
            if problem is not None:
                return problem
        return None

    def has(self, record: CheckpointRecord) -> bool:
        """See `Directory`."""
        return os.path.isdir(record.path)

    def delete(self, record: CheckpointRecord) -> None:
        """See `Directory`."""
        try:
            self._update_state_file(without=record.name)
            delete_folder(self._file_system, self.path, os.path.basename(record.path))
        except OSError as error:
            raise explain(error, self.path) from error

    def retain(self, keeps: Keeps) -> None:
        """See `Directory`."""
        for record in self._expired(self.records(), keeps):
            with contextlib.suppress(CheckpointError):
                self.delete(record)

    def set_aside(self, record: CheckpointRecord) -> None:
        """See `Directory`."""
        try:
            self._update_state_file(without=record.name)
            set_folder_aside(self._file_system, self.path, os.path.basename(record.path))
        except OSError as error:
            raise explain(error, self.path) from error

    def finish(self) -> None:
        """Does nothing, because a commit is already final."""

    def sweep(self, *, older_than_seconds: float = 3600.0, keep_attempts: Collection[str] = ()) -> list[str]:
        """See `Directory`. Also removes replaced checkpoints, but never links or files with other names."""
        removed = [
            name for name in self.names() if self._is_leftover(name, older_than_seconds, keep_attempts)
        ]
        replaced = {os.path.basename(record.path) for record in self._replaced()}
        for name in [*removed, *sorted(replaced)]:
            try:
                if name in replaced:
                    self._update_state_file(without=name)
                    delete_folder(self._file_system, self.path, name)
                else:
                    remove_tree(self._file_system, os.path.join(self.path, name))
            except OSError as error:
                logging.warning(
                    "%s is a leftover in %s but could not be removed: %s. Training is not affected; delete it "
                    "manually.",
                    name,
                    self.path,
                    error,
                )
        return [*removed, *sorted(replaced)]

    def read_state_file(self) -> bytes | None:
        """See `Directory`."""
        path = os.path.join(self.path, state_file.NAME)
        try:
            return b"" if os.path.isdir(path) else self._file_system.read(path)
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            raise CheckpointError(f"{path} cannot be read: {error.strerror}.", path=self.path) from error

    def _write_state_file(self, text: bytes | None) -> None:
        state_file.write(self._file_system, self.path, text)

    def names(self) -> list[str]:
        """See `Directory`."""
        try:
            return self._file_system.list_folder(self.path)
        except FileNotFoundError:
            return []
        except NotADirectoryError as error:
            raise CheckpointError(
                f"{self.path} is a file, not a directory. Try its parent directory.", path=self.path
            ) from error
        except OSError as error:
            raise CheckpointError(f"{self.path} cannot be read: {error.strerror}.", path=self.path) from error

    def _problem_of_bundle(self, prefix: str) -> str | None:
        if self._verify_bundle is None:
            from tfdist_ext._src.checkpoint.format.bundle import verify_bundle

            self._verify_bundle = verify_bundle
        return self._verify_bundle(prefix)

    def _is_leftover(self, name: str, older_than_seconds: float, keep_attempts: Collection[str]) -> bool:
        kind, _, attempt = parse_name(name) or ("", 0, "")
        path = os.path.join(self.path, name)
        if kind not in (DRAFT, DELETED) or os.path.islink(path):
            return False
        if kind == DELETED:
            return True
        return attempt not in keep_attempts and self._clock() - _last_change(path) > older_than_seconds

    def _replaced(self) -> list[CheckpointRecord]:
        """A crash between a commit and the deletion of what it replaced leaves both."""
        readable = [record for record in self.records() if record.manifest is not None]
        newest = {record.step: record for record in readable}
        obsolete = [(record, chains.replaced(record, readable)) for record in newest.values()]
        return [old for record, older in obsolete if older and self.check(record) is None for old in older]


def age_order(record: CheckpointRecord) -> tuple[int, float, str]:
    """Returns by what checkpoints are sorted: step, date, attempt."""
    created = -1.0 if record.manifest is None else record.manifest.created_unix_seconds
    return record.step, created, record.attempt


def problem_of_size(file: FileRecord, num_bytes: int | None) -> str | None:
    """Compares the size of a file, None if it is missing, with its record in the manifest."""
    if num_bytes is None:
        return f"{file.name} is missing."
    if num_bytes != file.num_bytes:
        return f"{file.name} has {num_bytes:,} bytes instead of {file.num_bytes:,}."
    return None


def _problem_of_file(path: str, file: FileRecord, deep: bool) -> str | None:
    # Tensors and model files are large, and are verified when they are read.
    is_hashed = file.checksum != CRC32C_PER_TENSOR and (deep or not file.name.startswith(ATTACHED))
    try:
        if problem := problem_of_size(file, os.path.getsize(path)):
            return problem
        if is_hashed and checksum_of_file(path) != file.checksum:
            return f"{file.name} is damaged: its checksum does not match the saved one."
    except FileNotFoundError:
        return problem_of_size(file, None)
    except OSError as error:
        return f"{file.name} cannot be read: {error.strerror}."
    return None


def _last_change(path: str) -> float:
    """When something was last written in a draft. One that vanishes while this looks was just changed."""
    try:
        times = [os.lstat(path).st_mtime]
        times += [entry.stat(follow_symlinks=False).st_mtime for entry in os.scandir(path)]
    except FileNotFoundError:
        return float("inf")
    return max(times)
