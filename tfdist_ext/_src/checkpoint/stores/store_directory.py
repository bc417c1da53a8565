"""Which checkpoints does a store hold, and how does one get there and back?

    URL/checkpoint-0000000500-3f9a1c2e/state.index ...    its files
    URL/checkpoint-0000000500-3f9a1c2e/manifest.json      stored last: with it there is a checkpoint, without it none

A checkpoint is written to a folder of this machine first, the spill, as one to a disk is. From there it is stored, and
then the folder forgets it. What could not be stored waits there, and is tried again with the next save: a network
outage does not end training. Nothing is committed or deleted in the store without first confirming the lock.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import functools
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Collection, Iterator
from typing import Any

from absl import logging

from tfdist_ext._src.base import events
from tfdist_ext._src.base.errors import CheckpointError
from tfdist_ext._src.checkpoint.format import chains, owner_lock, state_file
from tfdist_ext._src.checkpoint.format.directory import (
    CheckpointDirectory,
    Directory,
    Keeps,
    Problems,
    age_order,
    problem_of_size,
)
from tfdist_ext._src.checkpoint.format.draft import Draft
from tfdist_ext._src.checkpoint.format.file_system import FileSystem, LocalFileSystem
from tfdist_ext._src.checkpoint.format.layout import ATTACHED, COMMITTED, SET_ASIDE, parse_name
from tfdist_ext._src.checkpoint.format.manifest import FILE_NAME, CheckpointRecord, Manifest
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore, ObjectStore
from tfdist_ext._src.checkpoint.stores.spill import fetched_folder, forget_what_the_dead_fetched, own_spill

_FILES_AT_ONCE = 4


class StoreDirectory(Directory):
    """Checkpoints in an object store.

    Args:
        url: Where, for instance `"s3://bucket/run"`.
        store: What carries out the requests; by default `fsspec`.
        spill: Folder of this machine for what is not stored yet. By default one for this URL in the folder that
            TFDIST_EXT_SPILL names, or else in that for temporary files.
        file_system: What changes that folder.

    Raises:
        CheckpointError: Nothing here speaks with such a store, or the spill is somebody else's.
    """

    is_local = False

    def __init__(
        self,
        url: str,
        *,
        store: ObjectStore | None = None,
        spill: str | None = None,
        file_system: FileSystem | None = None,
    ):
        self.path = url.rstrip("/")
        self._store = FsspecStore(self.path) if store is None else store
        spill = own_spill(self.path) if spill is None else spill
        self._file_system = LocalFileSystem() if file_system is None else file_system
        self._waiting = CheckpointDirectory(spill, file_system=self._file_system)
        self._fetched = fetched_folder(spill)
        weakref.finalize(self, shutil.rmtree, self._fetched, ignore_errors=True)
        self._manifests: dict[str, CheckpointRecord] = {}
        self._attached: dict[str, str] = {}
        self._needs_sweep = False

    # --- writing ---------------------------------------------------------------------------------------------------
    def begin(self, step: int, attempt: str | None = None) -> StoreDraft:
        """Begins a checkpoint; see `Directory.begin`."""
        draft = self._waiting.begin(step, attempt)
        return StoreDraft(self._file_system, self._waiting.path, draft, self)

    def finish(self) -> None:
        """Stores what still waits.

        Raises:
            CheckpointError: It cannot be stored; names the folder in which it is.
        """
        problem = self.store_all()
        if problem is not None:
            steps = [record.step for record in self._waiting.records()]
            raise CheckpointError(
                f"Steps {steps} could not be stored in {self.path}: {problem}. Complete copies are on this "
                f"machine, in {self._waiting.path}. Restart the job here to upload them and resume.",
                path=self.path,
            )

    def store_all(self) -> str | None:
        """Stores what waits, the newest and its bases first; returns why it could not, or None."""
        shutil.rmtree(self._fetched, ignore_errors=True)
        for record in chains.bases_first(self._waiting.records()):
            try:
                self._put(record)
            except Exception as error:  # noqa: BLE001 - every library has errors of its own
                self._needs_sweep = True
                text = f"{type(error).__name__}: {error}".removesuffix(".")
                logging.warning(
                    "Step %d is saved in %s, and could not be stored in %s yet: %s. The next save tries again.",
                    record.step, self._waiting.path, self.path, text,
                )  # fmt: skip
                events.emit("checkpoint_not_stored", step=record.step, path=self.path, reason=text)
                return text
            self._waiting.delete(record)
        return None

    def _put(self, record: CheckpointRecord) -> None:
        assert record.manifest is not None
        name = os.path.basename(record.path)
        files = [file.name for file in record.manifest.files]

        def put(file: str) -> None:
            if file in self._attached:
                with contextlib.suppress(Exception):  # The source has expired, or the store cannot copy.
                    return self._store.copy(self._attached[file], f"{name}/{file}")
            self._store.put_file(f"{name}/{file}", os.path.join(record.path, file))

        with concurrent.futures.ThreadPoolExecutor(_FILES_AT_ONCE) as pool:
            list(pool.map(put, files))
        owner_lock.confirm(self.path)
        # The manifest commits the checkpoint.
        put(FILE_NAME)
        self._attached = {file: f"{name}/{file}" for file in files if file.startswith(ATTACHED)}
        self.publish()
        with self._optional_cleanup():
            stored = self._stored()
            for other in chains.replaced(record, [*stored, *self._waiting.records()]):
                if other in stored:
                    self._remove(other.name)

    def _write_state_file(self, text: bytes | None) -> None:
        if text is None:
            self._store.remove(state_file.NAME)
        else:
            self._store.put(state_file.NAME, text)

    # --- reading ---------------------------------------------------------------------------------------------------
    def records(self) -> list[CheckpointRecord]:
        """Lists the checkpoints that are stored, and those that wait for it; see `Directory.records`.

        The files of those in the store are here only after `check`.
        """
        waiting = self._waiting.records()
        names = {os.path.basename(record.path) for record in waiting}
        stored = [record for record in self._stored() if os.path.basename(record.path) not in names]
        # The links of a chain are read from one folder.
        waiting = [self._as_fetched(record) if record.bases else record for record in waiting]
        return sorted([*stored, *waiting], key=age_order)

    def names(self) -> list[str]:
        """See `Directory`."""
        return sorted({name.partition("/")[0] for name in self._sizes()})

    def read_state_file(self) -> bytes | None:
        """See `Directory`."""
        try:
            return self._store.get(state_file.NAME)
        except IsADirectoryError:
            return b""
        except Exception as error:
            raise self._unreadable(error) from error

    def _as_fetched(self, record: CheckpointRecord) -> CheckpointRecord:
        return dataclasses.replace(record, path=os.path.join(self._fetched, record.name))

    def _as_waiting(self, record: CheckpointRecord) -> CheckpointRecord:
        return dataclasses.replace(record, path=os.path.join(self._waiting.path, record.name))

    def check(
        self, record: CheckpointRecord, *, deep: bool = False, known: Problems | None = None
    ) -> str | None:
        """Fetches a checkpoint and its bases into one folder; see `Directory.check`."""

        def problem_of(link: CheckpointRecord) -> str | None:
            return self.check_files(self._as_fetched(link) if record.bases else link, deep=deep)

        if not os.path.isdir(record.path):
            self._discard_expired_copies()
        return self._first_problem(record, problem_of, known)

    def _discard_expired_copies(self) -> None:
        """Removes the downloads of checkpoints that another process has deleted since."""
        if os.path.isdir(self._fetched):
            for name in set(os.listdir(self._fetched)) - {record.name for record in self.records()}:
                if parse_name(name):
                    shutil.rmtree(os.path.join(self._fetched, name), ignore_errors=True)

    def check_files(self, record: CheckpointRecord, *, deep: bool = False) -> str | None:
        """Fetches a checkpoint and compares its files with its manifest; see `Directory.check_files`."""
        if record.manifest is None:
            return record.problem
        if not os.path.isdir(record.path):
            try:
                self._fetch(record)
            except FileNotFoundError as error:
                return f"{os.path.basename(str(error.filename or error))} is missing."
            except Exception as error:
                raise self._unreadable(error) from error
        return self._waiting.check_files(record, deep=deep)

    def has(self, record: CheckpointRecord) -> bool:
        """See `Directory.has`."""
        name = os.path.basename(record.path)
        return self._waiting.has(self._as_waiting(record)) or f"{name}/{FILE_NAME}" in self._sizes()

    def look(self, record: CheckpointRecord, *, known: Problems | None = None) -> str | None:
        """Compares only the sizes of the files, unless they wait on this machine."""
        sizes = functools.cache(self._sizes)

        def problem_of(link: CheckpointRecord) -> str | None:
            if link.manifest is None or self._waiting.has(self._as_waiting(link)):
                return self._waiting.check_files(self._as_waiting(link))
            found = ((file, sizes().get(f"{link.name}/{file.name}")) for file in link.manifest.files)
            return next(filter(None, (problem_of_size(*pair) for pair in found)), None)

        return self._first_problem(record, problem_of, known)

    def _fetch(self, record: CheckpointRecord) -> None:
        assert record.manifest is not None
        name = os.path.basename(record.path)
        os.makedirs(self._fetched, exist_ok=True)
        draft = tempfile.mkdtemp(prefix=".fetching-", dir=self._fetched)

        def get(file: str) -> None:
            try:
                shutil.copyfile(os.path.join(self._waiting.path, name, file), os.path.join(draft, file))
            except FileNotFoundError:
                self._store.get_file(f"{name}/{file}", os.path.join(draft, file))

        try:
            with concurrent.futures.ThreadPoolExecutor(_FILES_AT_ONCE) as pool:
                list(pool.map(get, [FILE_NAME, *(file.name for file in record.manifest.files)]))
            with contextlib.suppress(FileExistsError):
                os.rename(draft, record.path)
        finally:
            shutil.rmtree(draft, ignore_errors=True)

    def _stored(self) -> list[CheckpointRecord]:
        """Returns what the manifests in the store say; each is read once, for it never changes."""
        found = []
        for name in self._folders(self._sizes(), FILE_NAME):
            if name not in self._manifests:
                try:
                    text = self._store.get(f"{name}/{FILE_NAME}")
                except Exception as error:
                    raise self._unreadable(error) from error
                if text is None:
                    continue  # Deleted meanwhile.
                self._manifests[name] = self._record(name, text)
            found.append(self._manifests[name])
        return found

    def known(self) -> list[CheckpointRecord]:
        """Returns the checkpoints that are stored; those seen before where the store does not answer."""
        try:
            found = self._stored()
        except Exception as error:  # noqa: BLE001 - every library has errors of its own
            logging.info("Cannot list the checkpoints in %s: %s", self.path, error)
            found = list(self._manifests.values())
        return [record for record in found if record.manifest is not None]

    def _record(self, name: str, text: bytes) -> CheckpointRecord:
        _, step, attempt = parse_name(name) or ("", 0, "")
        path = os.path.join(self._fetched, name)
        try:
            manifest = Manifest.from_json(text, source=f"{self.path}/{name}/{FILE_NAME}")
        except CheckpointError as error:
            return CheckpointRecord(step=step, path=path, attempt=attempt, manifest=None, problem=str(error))
        return CheckpointRecord(step=step, path=path, attempt=attempt, manifest=manifest)

    def _sizes(self) -> dict[str, int]:
        try:
            return self._store.sizes()
        except Exception as error:
            raise self._unreadable(error) from error

    def _unreadable(self, error: Exception) -> CheckpointError:
        """Whatever went wrong, nobody may take it for a place without checkpoints, and train from the beginning."""
        return CheckpointError(
            f"{self.path} cannot be read: {type(error).__name__}: {error}.", path=self.path
        )

    @staticmethod
    def _folders(names: Collection[str], file: str) -> Iterator[str]:
        for name in sorted(names):
            folder, _, inner = name.partition("/")
            if inner == file and (parse_name(folder) or ("",))[0] == COMMITTED:
                yield folder

    # --- throwing away ---------------------------------------------------------------------------------------------
    def delete(self, record: CheckpointRecord) -> None:
        """Deletes a checkpoint, in the store and here; see `Directory.delete`."""
        name = os.path.basename(record.path)
        self._explained(lambda: self._remove(name))
        self._waiting.delete(record)
        shutil.rmtree(os.path.join(self._fetched, name), ignore_errors=True)

    def retain(self, keeps: Keeps) -> None:
        """Deletes expired checkpoints; see `Directory.retain`.

        While uploads are pending, only staged checkpoints expire: they are lost with this machine, so they never
        displace one in the store.
        """
        if any(record.manifest is not None for record in self._waiting.records()):
            self._waiting.retain(keeps)
            return
        stored = []
        with self._optional_cleanup():
            stored = [record for record in self._stored() if record.manifest is not None]
        if not stored:
            return
        for record in self._expired(stored, keeps):
            with self._optional_cleanup():
                self.delete(record)
        if self._needs_sweep:
            self._sweep_store(())

    def set_aside(self, record: CheckpointRecord) -> None:
        """Has no reader take a checkpoint for one; its files stay. See `Directory.set_aside`."""
        name = os.path.basename(record.path)
        self.finish()

        def move() -> None:
            owner_lock.confirm(self.path)
            text = self._store.get(f"{name}/{FILE_NAME}")
            if text is not None:
                self._update_state_file(without=name)
                self._store.put(f"{name}/{SET_ASIDE}.json", text)
                self._store.remove(f"{name}/{FILE_NAME}")

        self._explained(move)

    def sweep(self, *, older_than_seconds: float = 3600.0, keep_attempts: Collection[str] = ()) -> list[str]:
        """Removes what dead attempts left, here and in the store; see `Directory.sweep`.

        Runs on: chief. If the store is unavailable, `retain` sweeps it later.
        """
        forget_what_the_dead_fetched(self._waiting.path)
        removed = self._waiting.sweep(older_than_seconds=older_than_seconds, keep_attempts=keep_attempts)
        return [*removed, *self._sweep_store(keep_attempts)]

    def _sweep_store(self, keep_attempts: Collection[str]) -> list[str]:
        removed = []
        with self._optional_cleanup():
            sizes = self._sizes()
            whole = {*self._folders(sizes, FILE_NAME), *self._folders(sizes, f"{SET_ASIDE}.json")}
            for name in sorted({name.partition("/")[0] for name in sizes} - whole):
                kind, _, attempt = parse_name(name) or ("", 0, "")
                if kind == COMMITTED and attempt not in keep_attempts:
                    self._remove(name)
                    removed.append(name)
            self._needs_sweep = False
        return removed

    @contextlib.contextmanager
    def _optional_cleanup(self) -> Iterator[None]:
        """Postpones a failed cleanup to a later save, with one warning per outage."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - every library has errors of its own
            log = logging.info if self._needs_sweep else logging.warning
            log(
                "Old checkpoints in %s could not be cleaned up; the next save tries again: %s",
                self.path,
                error,
            )
            self._needs_sweep = True

    def _remove(self, name: str) -> None:
        owner_lock.confirm(self.path)
        self._update_state_file(without=name)
        # Without its manifest it is none: whoever looks meanwhile sees all of it, or nothing.
        self._store.remove(f"{name}/{FILE_NAME}")
        for one in self._store.sizes():
            if one.startswith(f"{name}/"):
                self._store.remove(one)
        self._manifests.pop(name, None)

    def _explained(self, action: Callable[[], Any]) -> None:
        try:
            action()
        except Exception as error:
            raise CheckpointError(
                f"Cannot change {self.path}: {type(error).__name__}: {error}.", path=self.path
            ) from error


class StoreDraft(Draft):
    """A checkpoint on its way to a store; see `Draft`."""

    def __init__(self, file_system: FileSystem, spill: str, draft: Draft, directory: StoreDirectory):
        super().__init__(file_system, spill, draft.step, draft.attempt)
        self._place = directory

    def commit(self, manifest: Manifest, *, is_copy: bool = False) -> CheckpointRecord:
        """Makes the checkpoint exist: on this machine, and then in the store, if that answers; see `Draft.commit`."""
        record = super().commit(manifest, is_copy=is_copy)
        self._place.store_all()
        return record

    def _others(self) -> list[CheckpointRecord]:
        return [*super()._others(), *self._place.known()]
