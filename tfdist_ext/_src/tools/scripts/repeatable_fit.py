"""Makes a second call of `fit` in one process start as it would in a new process."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import random_streams
from tfdist_ext._src.data.replicas.distributed_dataset import passes_share_state
from tfdist_ext._src.step.loop.callbacks import nested
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Participant, Stage
from tfdist_ext._src.tools.scripts.files.view import View

_ARRAYS = (np.ndarray, tf.Tensor, tuple, list, dict, type(None))
_BATCH_HOOKS = ("on_batch_begin", "on_batch_end", "on_train_batch_begin", "on_train_batch_end")


@dataclasses.dataclass(frozen=True)
class Start:
    """The state that a call finds, and changes before it restores a checkpoint.

    Attributes:
        streams: The global random streams.
        counters: Each stage of the input that has another order in each pass, with its counter.
    """

    streams: dict[str, Any]
    counters: list[tuple[tf.data.Dataset, int]]

    @classmethod
    def of(cls, loop: Loop) -> Start | None:
        """Returns the start of a `fit`, or None if its input cannot be rewound."""
        counters = []
        for data in map(loop.arguments.get, ("x", "validation_data")):
            if isinstance(data, _ARRAYS) or type(data).__module__.partition(".")[0] == "pandas":
                continue
            if not isinstance(data, tf.data.Dataset) or passes_share_state(data, apart_from="Cache"):
                return None
            for stage in compat.dataset_nodes(data):
                if compat.differs_by_pass(stage) or compat.captures_datasets(stage):
                    if (counter := compat.shuffle_counter(stage)) is None:
                        return None
                    counters.append((stage, counter))
        return cls(random_streams.state_of_process(), counters)

    def restore(self, model: keras.Model) -> None:
        """Returns to the start. Validation is set up again, because a new worker has yet to trace it."""
        random_streams.restore_process(self.streams)
        for stage, counter in self.counters:
            compat.set_shuffle_counter(stage, counter)
        compat.forget_validation(model)


class Continued(Participant):
    """Omits a second `on_train_begin` of the script's own callbacks, whose training has not ended."""

    stage = Stage.CALLBACKS

    def __init__(self, loop: Loop):
        self._loop = loop

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        """See `Participant`. Keras' callbacks run, because they reopen their files."""
        assert self._loop.callbacks is not None
        callbacks = self._loop.callbacks.callbacks
        self._loop.callbacks.callbacks = [one for one in callbacks if not _is_of_script(one)]
        try:
            yield
        finally:
            self._loop.callbacks.callbacks = callbacks


def writes_in_steps(loop: Loop, files: View, worker: int) -> bool:
    """Returns whether the callbacks of a batch may write files that only this worker would change on its disk."""
    if files.disks.groups[worker] != worker:
        return False
    assert loop.callbacks is not None
    for callback in nested(loop.callbacks.callbacks):
        if any(vars(callback).get(name, "epoch") != "epoch" for name in ("save_freq", "update_freq")):
            return True
        hooks = (getattr(callback, name) for name in _BATCH_HOOKS)
        if files.has_written and _is_of_script(callback) and not all(map(compat.is_default_callback, hooks)):
            return True
    return False


def _is_of_script(callback: keras.callbacks.Callback) -> bool:
    of_keras = {kind for kind in type(callback).__mro__ if kind.__module__.startswith("keras.")}
    return of_keras <= {keras.callbacks.Callback, keras.callbacks.LambdaCallback}
