"""Reports at the start of training what would make a later save fail.

A problem is an error only if that failure is certain. The state of a callback, an object or an iterator can still
change, and a custom loop may never save, so these are warnings.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.workers import save_part


class CustomLoop:
    """Runs each check once for a loop other than `fit`."""

    def __init__(self, state: TrainingState, on_first_pass: Callable[[], None] | None) -> None:
        self._state, self._on_first_pass = state, on_first_pass
        self._has_begun = self._has_stepped = False

    def pass_begins(self) -> None:
        """Runs before the first batch is read."""
        if self._on_first_pass is not None:
            self._on_first_pass()
        self._begin()

    def step_ended(self, lock_directory: Callable[[], None]) -> None:
        """Runs after each step that is not saved."""
        if not self._has_stepped and self._state.callbacks is None:
            self._has_stepped = True
            self._begin()
            after_first_step(self._state, will_save=False)
            with _as_warning():
                lock_directory()

    def _begin(self) -> None:
        if not self._has_begun and self._state.callbacks is None:
            self._has_begun = True
            before_training(self._state, will_save=False)


def before_training(state: TrainingState, *, will_save: bool) -> None:
    """Checks all that is known before the first step.

    Raises:
        CheckpointIncompleteError: The caller `will_save`, and that cannot succeed.
    """
    lasting, changing = state.lasting_pieces(), state.callbacks.attribute_pieces() if state.callbacks else []
    with _reading_state():
        changing += state.objects_pieces()
    with contextlib.nullcontext() if will_save and state.missing(lasting) else _as_warning():
        state.require(lasting + changing)
    if state.callbacks is not None:
        with _reading_state():
            saved = state.callbacks.state()
            with _as_warning():
                plain_data.dumps(saved, "callbacks")


def after_first_step(state: TrainingState, *, will_save: bool) -> None:
    """Checks the traced step and the open iterator; see `before_training`."""
    if will_save:
        state.require(state.lasting_pieces())
    if state.position is not None:
        with _as_warning():
            save_part.iterator_snapshot(state.position.iterator_to_save())


@contextlib.contextmanager
def _reading_state() -> Iterator[None]:
    """Logs the failure of a `state_dict`, which may need attributes that only the first step creates."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - user code
        logging.warning("Unless this changes, the first save will fail. A `state_dict` raised %r.", error)


@contextlib.contextmanager
def _as_warning() -> Iterator[None]:
    """Logs the error that a save would raise."""
    try:
        yield
    except (errors.CheckpointError, TypeError, ValueError) as error:
        logging.warning("Unless this changes, the first save will fail. %s", error)
