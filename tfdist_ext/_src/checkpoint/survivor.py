"""Saves the last completed step of a `fit` on a worker that has lost a peer.

The workers can no longer communicate by then. They therefore find out after the first step whether one of them can
stand in for all, and exchange the little that only one of them has.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from absl import logging

from tfdist_ext._src.base import errors, process_exit
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint import save_job
from tfdist_ext._src.checkpoint.copies.second_copy import SecondCopy
from tfdist_ext._src.checkpoint.format import layout, owner_lock, plain_data
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.saved_position import REPLAY
from tfdist_ext._src.checkpoint.policies.keep_policies import KeepPolicy
from tfdist_ext._src.checkpoint.state import callback_code, random_streams
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.stores.opening import lock_of
from tfdist_ext._src.checkpoint.workers import save_part
from tfdist_ext._src.checkpoint.workers.background import BackgroundWriter
from tfdist_ext._src.checkpoint.workers.participants import Alone, Participants
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.loop.callbacks import nested
from tfdist_ext._src.step.loop.participant import Logs

# The state of these callbacks depends on which worker writes, and does not affect training.
_OUTPUT = ("ProgbarLogger", "CSVLogger", "TensorBoard")


class _Worker(NamedTuple):
    """What a worker had after the first step.

    Attributes:
        streams: The serialized state of each global random stream.
        objects: The fingerprint of the objects that have a `state_dict`.
        position: The fingerprint of the input position.
        notes: On the chief, the files that identify the run.
        origin: The fields of its record that say how its call started.
    """

    streams: dict[str, bytes]
    objects: str
    position: str
    notes: dict[str, str]
    origin: dict[str, Any]


@dataclasses.dataclass(kw_only=True)
class Survivor:
    """One worker's ability to save without the others, during one `fit`.

    The chief saves. If it is the one that was lost, the worker that keeps the second copy does, or else the first one
    that shares the chief's directory.

    Attributes:
        state: What to save.
        participants: The workers.
        directory: The checkpoints.
        sees_directory: By worker, whether it sees the chief's directory.
        second_copy: The copy of that directory.
        writer: The manager's writer.
        keep: Returns what to keep.
    """

    state: TrainingState
    participants: Participants
    directory: Directory
    sees_directory: Sequence[bool]
    second_copy: SecondCopy
    writer: BackgroundWriter
    keep: Callable[[], KeepPolicy]
    _workers: Sequence[_Worker] = ()
    _are_callbacks_equal: bool = False

    def compare(self) -> None:
        """Exchanges what the workers have of their own. Runs on every worker, after the first step."""
        if len(self.participants.task_names) == 1 or self.participants.reads_together:
            return
        own, is_atomic = None, savable(self.state.strategy).has_atomic_steps(self.state.model)
        if (
            is_atomic
            and self._holds_all_variables()
            and (objects := _fingerprint_of(self.state.objects_state)) is not None
        ):
            assert self.state.position is not None
            position = _fingerprint(self.state.position.state().to_plain())
            notes = {} if self.participants.index else self.second_copy.notes(self.directory.path)
            origin = {"start": self.state.start, "call": self.state.call}
            own = list(_Worker(_streams(), objects, position, notes, origin))
        found = self.participants.gather(own, "state of each worker")
        workers = [_Worker(*one) for one in found if one]
        if len(workers) == len(found) and len({(one.objects, one.position) for one in workers}) == 1:
            self._workers = workers

    def compare_callbacks(self) -> None:
        """Finds out whether a callback has other state on some worker. Runs on all, after an epoch's first step."""
        if self._workers:
            self._are_callbacks_equal = False  # Also if a worker is lost now.
            assert self.state.callbacks is not None
            # Without the rank, the state of any worker is one that a single process could have.
            may_part = any(map(callback_code.parts_workers, nested(self.state.callbacks.given)))
            own = None if may_part else _fingerprint_of(self._callbacks_state)
            found = self.participants.gather(own, "state of the callbacks")
            self._are_callbacks_equal = None not in found and len(set(found)) == 1

    def can_save(self) -> bool:
        """Returns whether this worker could save the state of all workers after a loss in the next step."""
        return self._streams_of_all() is not None

    def save(self, lost: str, metrics: Logs = None, *, has_step_begun: bool) -> bool:
        """Saves the current step, if that is possible and this worker's duty. A failure is only logged.

        Args:
            lost: The task that was lost.
            metrics: The logs of the epoch that has just ended.
            has_step_begun: See `SavedState`.

        Returns:
            Whether it is possible.
        """
        streams, workers = self._streams_of_all(), self._workers
        if streams is None or not self._is_responsible(lost):
            return streams is not None
        step = self.state.step
        logging.warning("%s %d, because %s was lost.", process_exit.SAVING_ALONE, step, lost or "a worker")
        with contextlib.suppress(errors.TfdistError):  # A save of all workers may have been interrupted.
            self.writer.wait()
        try:
            owner_lock.hold(self.directory.path, self._name, self, lock_of)
            if self.second_copy.is_kept_here:
                self.second_copy.keep_notes(workers[0].notes)
            self.writer.submit(self._job(streams, metrics, has_step_begun).run)
            self.writer.wait()
            self.directory.finish()
        except Exception as error:  # noqa: BLE001 - the caller raises the loss of the peer
            logging.error("Step %d was not saved, so a restart repeats earlier steps: %s", step, error)
        finally:
            owner_lock.give_back(self.directory.path, id(self))
        return True

    @property
    def _name(self) -> str:
        return self.participants.task_names[self.participants.index]

    def _is_responsible(self, lost: str) -> bool:
        index = self.participants.index
        sharing = [worker for worker, sees in enumerate(self.sees_directory) if worker and sees]
        deputies = sharing if self.directory.is_local else [1]
        is_deputy = self.second_copy.is_kept_here or index in deputies[:1]
        return index == 0 or (is_deputy and lost == self.participants.task_names[0])

    def _holds_all_variables(self) -> bool:
        state, variables = self.state, self.state.variables()
        has_own_input = state.position is None or state.position.how != REPLAY
        has_own_input |= state.fit_input is not None and state.fit_input.is_sharded_python
        return not (
            has_own_input
            or variables.spans_workers
            or variables.replicas
            or savable(state.strategy).own_arrays
        )

    def _callbacks_state(self) -> dict[str, Any]:
        assert self.state.callbacks is not None
        states = self.state.callbacks.state().items()
        return {
            name: one for name, one in states if name not in _OUTPUT and (one["state"] or one.get("held"))
        }

    def _streams_of_all(self) -> list[dict[str, bytes]] | None:
        """Returns the random streams of each worker, or None if a worker may have state that this one lacks."""
        state, workers = self.state, self._workers
        if not self._are_callbacks_equal or not savable(state.strategy).has_atomic_steps(state.model):
            return None
        if _fingerprint_of(self.state.objects_state) != workers[0].objects:
            return None
        now, before = _streams(), workers[self.participants.index].streams
        if state.fit_input is not None and state.fit_input.is_python:
            # The record of such input holds this worker's streams, which a resume gives to all workers.
            return [now] * len(workers) if all(one.streams == before for one in workers) else None
        used = {name: value for name, value in now.items() if value != before.get(name)}
        assert state.position is not None
        if state.position.description.is_opaque and used.keys() - {"tensorflow_operations"}:
            return None  # Each worker may draw numbers for its own examples.
        if any(one.streams.get(name) != before.get(name) for one in workers for name in used):
            return None
        return [one.streams | used for one in workers]

    def _job(
        self, streams: Sequence[dict[str, bytes]], metrics: Logs, has_step_begun: bool
    ) -> save_job.SaveJob:
        state, alone = self.state, Alone(self._name)
        state.in_code.update(alone)
        pieces = state.require_complete()
        part = save_part.with_variables(save_part.own_part(state, 0), state, alone, blocks=True)
        own = plain_data.loads(part.python) | {"has_step_begun": has_step_begun}

        def record(worker: int) -> bytes:
            random = own["random"] | {name: plain_data.loads(one) for name, one in streams[worker].items()}
            return plain_data.dumps(own | self._workers[worker].origin | {"worker": worker, "random": random})

        first, *others = map(record, range(len(streams)))
        attempt = layout.new_attempt()
        return save_job.SaveJob(
            part=dataclasses.replace(part, python=first, python_of_others=others),
            manifest=save_job.new_manifest(state, part.specs, pieces, metrics, attempt, ()),
            attempt=attempt,
            directory=self.directory,
            directory_is_shared=True,
            participants=alone,
            second_copy=SecondCopy(alone, self.directory.path),
            keep=self.keep(),
            trained_keys=state.trained_keys(),
            is_first=True,
            committed=lambda: None,
            done=lambda seconds: None,
        )


def _streams() -> dict[str, bytes]:
    return {name: plain_data.dumps(one) for name, one in random_streams.state_of_process().items()}


def _fingerprint(value: Any) -> str:
    return str(fingerprints.of_bytes(plain_data.dumps(value)))


def _fingerprint_of(read: Callable[[], Any]) -> str | None:
    try:
        return _fingerprint(read())
    except Exception:  # noqa: BLE001 - user code, which a regular save reports
        return None
