"""Gives each file or URL that Keras callbacks write to one writer among the workers.

Callbacks run on every worker, because a subclass may change the logs or call the model. Only their output is diverted:
a worker that is not the writer writes to a private directory, and sends nothing. The writer of a destination is the
first worker that names it, so workers that use different paths all write.
"""

from __future__ import annotations

import contextlib
import copy
import os
import tempfile
from collections.abc import Callable, Iterator
from typing import Any

import keras

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.checkpoint.state import log_files
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step.keras.hooks import hooks_of_model
from tfdist_ext._src.step.loop.callbacks import nested
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Participant, Stage

# The `id` of each `RemoteMonitor` that must not send.
_muted: set[int] = set()


def unless_muted(original: Callable[..., None]) -> Callable[..., None]:
    """Wraps the method of `RemoteMonitor` that sends."""

    def send(self: keras.callbacks.Callback, *args: Any, **kwargs: Any) -> None:
        if id(self) not in _muted:
            original(self, *args, **kwargs)

    return send


def on_chief_only(original: Callable[..., None]) -> Callable[..., None]:
    """Wraps a method of `BackupAndRestore` that changes its directory, in `fit` or in a custom loop."""

    def change(self: keras.callbacks.Callback, *args: Any, **kwargs: Any) -> None:
        hooks = hooks_of_model(self.model)
        group = None if hooks is None else hooks.process_group
        if group is not None:
            _reject_shards(self.model)
        if group is None or group.rank == 0:
            original(self, *args, **kwargs)

    return change


class _Output(contextlib.ExitStack):
    """The output of one callback during one loop. Closing it restores the callback."""

    attribute: str

    def __init__(self, target: Any):
        super().__init__()
        self.target, self.is_writer = target, True
        self.public = getattr(target, self.attribute)

    @property
    def destination(self) -> str:
        path = str(self.public)
        return f"{self.attribute} {path if '://' in path else os.path.realpath(path)}"

    def set_writer(self, is_writer: bool) -> None:
        if is_writer != self.is_writer:
            self.is_writer = is_writer
            self._switch()

    def resign(self) -> None:
        self.is_writer = False
        self._switch()

    def _switch(self) -> None:
        """Redirects the callback according to `is_writer`."""

    def _new_path(self) -> str:
        if self.is_writer:
            return self.public
        self.callback(setattr, self.target, self.attribute, self.public)
        directory = self.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        return os.path.join(directory, "unpublished")


class _Table(_Output):
    attribute = "filename"

    def _switch(self) -> None:
        logger = self.target
        previous, logger.filename = logger.filename, self._new_path()
        if self.is_writer:
            # The previous writer may have been lost just before it wrote the last row.
            own, found = (log_files.read(path).splitlines(True) for path in (previous, self.public))
            epochs = [lines[-1].split(logger.sep.encode())[0] for lines in (own, found) if lines]
            if own and (not found or epochs[0] != epochs[1]):
                log_files.write(self.public, b"".join(own[-1:] if found else own), "ab")
        if log_files.is_open(logger):
            log_files.reopen(logger)


class _Summaries(_Output):
    attribute = "log_dir"

    def __init__(self, target: Any):
        super().__init__(target)
        self._metadata = copy.copy(target.embeddings_metadata)  # `set_model` consumes it.
        self._previous_writers: list[object] = []

    def _switch(self) -> None:
        self.target.log_dir = self._new_path()
        if self.target.model is not None:
            self.target.embeddings_metadata = copy.copy(self._metadata)
            self._previous_writers.append(compat.reopen_summary_writers(self.target))


class _Requests(_Output):
    attribute = "root"

    @property
    def destination(self) -> str:
        return f"request {self.public}{self.target.path}"

    def _switch(self) -> None:
        self.callback(_muted.discard, id(self.target))
        (_muted.discard if self.is_writer else _muted.add)(id(self.target))


class _Orbax(_Output):
    attribute = "directory"

    def __init__(self, target: Any):
        super().__init__(target)
        self.enter_context(compat.saving_with_orbax_if(target, lambda: self.is_writer))


# `ModelCheckpoint` is absent: its saves are staged, and all workers must take part if the model is sharded.
_OUTPUTS = {
    keras.callbacks.CSVLogger: _Table,
    keras.callbacks.TensorBoard: _Summaries,
    keras.callbacks.RemoteMonitor: _Requests,
    keras.callbacks.OrbaxCheckpoint: _Orbax,
}


class CallbackWriters(Participant):
    """Controls the output of the callbacks of one loop, and restores the callbacks afterwards.

    Args:
        loop: The loop. Validation has no output of its own, because it uses the callbacks of `fit`.
        is_leader: Whether this worker writes until the first `elect`.
        group: The workers, or None if there is one or the caller of `elect` provides them.
    """

    stage = Stage.OUTPUT

    def __init__(self, loop: Loop, is_leader: bool, group: ProcessGroup | None):
        self._loop, self._is_leader, self._group = loop, is_leader, group
        given: Any = None if loop.is_validation else loop.arguments.get("callbacks")
        is_list = isinstance(given, keras.callbacks.CallbackList)
        callbacks = given.callbacks if is_list else keras.tree.flatten(given)
        self._callbacks = list({id(one): one for one in callbacks}.values())
        held = nested(self._callbacks) if loop.kind == "fit" else []
        self._backups = [one for one in held if isinstance(one, keras.callbacks.BackupAndRestore)]
        self._outputs: list[_Output] = []
        self._is_shared = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        with contextlib.ExitStack() as stack:
            self._outputs = [
                stack.enter_context(output(callback))
                for callback in self._callbacks
                for kind, output in _OUTPUTS.items()
                if isinstance(callback, kind)
            ]
            stack.callback(self._outputs.clear)
            if not self._is_leader:
                self.resign()
            # The variables and the epoch that the chief restores are broadcast when `fit` begins.
            for backup in self._backups if self._group is not None and self._group.rank else ():
                stack.enter_context(compat.without_restoring(backup))
            yield
            self._finish()

    def _finish(self) -> None:
        """Waits for the writers, so that every worker can read the files after the loop."""
        if self._is_shared and self._group is not None:
            with contextlib.suppress(errors.PeerLostError):
                self._group.barrier("callbacks/written")

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """See `Participant`."""
        if self._group is not None and not self._loop.is_within_fit:
            self.elect(self._group)
        if self._backups:
            _reject_shards(self._loop.model)
        yield

    def lead(self) -> None:
        """Makes this worker write to all of its destinations."""
        for output in self._outputs:
            output.set_writer(True)

    def resign(self) -> None:
        """Makes this worker write to none of its destinations, and discards its private output."""
        for output in self._outputs:
            output.resign()

    def elect(self, group: ProcessGroup) -> None:
        """Chooses the writers. Runs on every worker of the group."""
        own = [output.destination for output in self._outputs]
        workers = list(map(set, task_comparison.gather(group, own, name="callbacks/destinations")))
        self._is_shared = sum(map(len, workers)) > len(set().union(*workers))
        for output, destination in zip(self._outputs, own, strict=True):
            output.set_writer(not any(destination in worker for worker in workers[: group.rank]))


def _reject_shards(model: keras.Model) -> None:
    variables = [*model.variables, *(model.optimizer.variables if model.optimizer else ())]
    if any(storage_of(variable).partition is not None for variable in variables):
        raise NotImplementedError(
            "`BackupAndRestore` saves on the chief only, which is unsupported for state that is sharded over "
            "workers. Use `tfdist_ext.checkpoint.TrainingCheckpointManager`."
        )
