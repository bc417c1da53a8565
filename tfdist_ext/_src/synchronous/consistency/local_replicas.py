"""Keeps the replicas on the GPUs of one process equal. Different models of GPU can round an update differently."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.synchronous.consistency.model_state import ModelState

# Bounds the memory that a comparison needs on a GPU.
_CHUNK_ELEMENTS = 2**24


class LocalReplicas(Participant):
    """After each epoch, copies the first replica's variables to the local replicas that differ from it."""

    stage = Stage.CONSISTENCY

    def __init__(self, model: keras.Model):
        self._model = model

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        repaired = []
        for label, variable in ModelState(self._model, with_optimizers=True).variables:
            if isinstance(variable, compat.MirroredVariable) and variable.dtype.is_floating:
                first, *others = variable.values
                for copy in (copy for copy in others if _differs(copy, first)):
                    copy.assign(compat.read_without_copy(first), read_value=False)
                    repaired.append(label)
        if repaired:
            logging.warning(
                "Values differed between the GPUs of this process at the end of an epoch, first in %s, and were copied "
                "from the first GPU. Use GPUs of one model, and optimizers that draw no random numbers.",
                repaired[0],
            )
        yield


def _differs(copy: tf.Variable, first: tf.Variable) -> bool:
    with tf.device(first.device):
        expected = tf.reshape(compat.read_without_copy(first), [-1])
    with tf.device(copy.device):
        own = tf.reshape(compat.read_without_copy(copy), [-1])
    for start in range(0, own.shape[0], _CHUNK_ELEMENTS):
        with tf.device(first.device):
            chunk = expected[start : start + _CHUNK_ELEMENTS]
        with tf.device(copy.device):
            part = own[start : start + _CHUNK_ELEMENTS]
            if not tf.reduce_all((part == chunk) | (tf.math.is_nan(part) & tf.math.is_nan(chunk))):
                return True
    return False
