"""Stores two states in the last checkpoint of a `fit`: the one it returns, and the one from which training continues.

Keras changes the model after the last epoch, for example to its moving average or to the best weights. The checkpoint
holds the final values under the usual keys, and the earlier values of the variables that changed under `BEFORE_END`.
"""

from __future__ import annotations

import dataclasses

import tensorflow as tf

from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.format.manifest import Piece
from tfdist_ext._src.checkpoint.state import random_streams
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors.entries import Entry
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.checkpoint.workers import save_part
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import Part

BEFORE_END = "before_end/"


class FitEnding:
    """Holds the state after the last epoch until `fit` ends. All methods run on every worker.

    Attributes:
        held: What the next save writes in place of the current state, with its completeness report; or None.
        keeps_copy: See `save_part.with_variables`.
    """

    def __init__(self, state: TrainingState, participants: Participants):
        self._state, self._participants = state, participants
        self.held: tuple[Part, list[Piece], Exception | None] | None = None
        self.keeps_copy = False

    def capture(self, *, blocks: bool) -> tuple[Part, list[Piece], Exception | None]:
        """Returns this worker's part of the current state, the completeness report, and what is wrong with either."""
        self._state.in_code.update(self._participants)
        try:
            pieces = self._state.require_complete()
            part, problem = save_part.own_part(self._state, self._participants.index), None
        except Exception as error:
            if len(self._participants.task_names) == 1:
                raise
            # The other workers are saving, and learn of it when all have written.
            pieces, part, problem = [], Part(python=b"", problem=save_part.text_of(error)), error
        part = save_part.with_variables(
            part, self._state, self._participants, blocks=blocks, keeps_copy=self.keeps_copy
        )
        return part, pieces, problem

    def hold(self) -> None:
        """Captures the state after the last epoch."""
        self.held = self.capture(blocks=False)

    def add_final_state(self, *, is_edited: bool) -> None:
        """Adds the current state to the one that is held. If a callback has edited it, training continues from it."""
        assert self.held is not None
        self.held = (
            _with_final_state(self.held[0], self._state, self._participants, is_edited),
            *self.held[1:],
        )


def _with_final_state(
    before: Part, state: TrainingState, participants: Participants, is_edited: bool
) -> Part:
    after = save_part.with_variables(
        dataclasses.replace(before, shared=None), state, participants, blocks=False,
        keeps_copy=before.shared is not None,
    )  # fmt: skip
    earlier, later = (part.shared.entries if part.shared else [] for part in (before, after))
    is_comparable = after.problem is None and list(map(_identity, earlier)) == list(map(_identity, later))
    own = (
        [old.key for old, new in zip(earlier, later, strict=True) if _differs(old, new)]
        if is_comparable
        else None
    )
    answers = participants.gather(own, "variables changed at the end of fit")
    if None in answers:  # A callback has added or removed variables; a restart repeats that.
        return before
    changed = {key for answer in answers for key in answer}
    python = plain_data.loads(before.python)
    python["before_end"] = sorted(changed)
    python["is_end_edited"] = any(participants.gather(is_edited, "weights edited at the end of fit"))
    python["after_end"] = {"random": random_streams.state_of_process(), "objects": state.objects_state()}
    kept = [
        dataclasses.replace(entry, key=BEFORE_END + entry.key) for entry in earlier if entry.key in changed
    ]
    shared = after.shared and Snapshot([*later, *kept], after.shared.graph)
    return dataclasses.replace(after, python=plain_data.dumps(python), shared=shared)


def _identity(entry: Entry) -> tuple[str, str, int]:
    return entry.key, entry.slice_spec, entry.shard


def _differs(old: Entry, new: Entry) -> bool:
    """Compares two values on the task that owns them, one slice at a time."""
    if old.tensor.shape != new.tensor.shape or old.tensor.dtype != new.tensor.dtype:
        return True
    with tf.device(new.tensor.device):
        pairs = zip(old.slices(), new.slices(), strict=True)
        return any(tf.reduce_any(tf.not_equal(first.read(), second.read())) for first, second in pairs)
