"""Transfers activations and their gradients between adjacent stages, and times the passes in between."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.subgroup import Subgroup

_TOKEN = tf.TensorSpec([], tf.int32)
_SERIALIZED = tf.TensorSpec([], tf.string)
_NOTHING = np.zeros(0, np.uint8)
_DIRECTIONS = {"forward": 1, "backward": -1}


class Links:
    """The connections of one stage.

    Sending never blocks. Each method takes the token that the previous one returned, so that a blocking receive cannot
    occupy TensorFlow's only thread before the work that another stage waits for.

    Args:
        host: The collectives of the stages of one copy of the model.

    Attributes:
        spans: The passes since `open`; see the event `pipeline_timed`.
    """

    def __init__(self, host: HostCollectives):
        self._host, stage = host, host.group.rank
        self._pairs = {
            offset: Subgroup(host.group, sorted((stage, stage + offset)))
            for offset in (-1, 1)
            if 0 <= stage + offset < host.num_workers
        }
        self._sent: list[Future] = []
        self._began = 0.0
        self.spans: list[dict[str, Any]] = []

    def open(self, after: tf.Tensor) -> tf.Tensor:
        """Starts a run of the schedule after an int32 scalar, and returns the first token."""

        def start(token: np.ndarray) -> list[np.ndarray]:
            self._sent, self.spans = [], []
            return [token]

        return self._host.call(start, [after], [_TOKEN])[0]

    def receive(
        self, token: tf.Tensor, direction: str, specs: Sequence[tf.TensorSpec]
    ) -> tuple[tf.Tensor, list[tf.Tensor]]:
        """Waits for the inputs of a pass, and returns a token with them."""

        def wait(token: np.ndarray) -> list[np.ndarray]:
            offset = -_DIRECTIONS[direction]
            futures = [self._submit(offset, direction, _NOTHING) for _ in specs]
            received = [_as_string(future.result()[offset > 0]) for future in futures]
            self._began = time.time()
            return [token, *received]

        token, *received = self._host.call(wait, [token], [_TOKEN, *[_SERIALIZED] * len(specs)])
        return token, list(map(_parse, received, specs))

    def send(
        self, token: tf.Tensor, direction: str, index: tf.Tensor, tensors: Sequence[tf.Tensor]
    ) -> tf.Tensor:
        """Ends the pass of a micro-batch, starts to send its results, and returns a token."""

        def start(token: np.ndarray, index: np.ndarray, *serialized: bytes) -> list[np.ndarray]:
            self.spans.append(
                {"name": direction, "micro_batch": int(index), "began": self._began, "ended": time.time()}
            )
            for data in serialized:
                self._sent.append(
                    self._submit(_DIRECTIONS[direction], direction, np.frombuffer(data, np.uint8))
                )
            return [token]

        return self._host.call(start, [token, index, *map(tf.io.serialize_tensor, tensors)], [_TOKEN])[0]

    def close(self, token: tf.Tensor) -> None:
        """Makes later collectives wait until the neighbors have asked for everything that was sent."""

        def wait(token: np.ndarray) -> list[np.ndarray]:
            while self._sent:
                self._sent.pop().result()
            return [token]

        self._host.call(wait, [token], [_TOKEN])

    def from_last(self, tensors: Sequence[tf.Tensor], specs: Sequence[tf.TensorSpec]) -> list[tf.Tensor]:
        """Returns the last stage's tensors on every stage. The other stages pass none."""

        def gather(*serialized: bytes) -> list[np.ndarray]:
            own = [np.frombuffer(data, np.uint8) for data in serialized] or [_NOTHING] * len(specs)
            return [
                _as_string(self._host.group.all_gather(data, name="pipeline/outputs")[-1]) for data in own
            ]

        received = self._host.call(
            gather, list(map(tf.io.serialize_tensor, tensors)), [_SERIALIZED] * len(specs)
        )
        return list(map(_parse, received, specs))

    def _submit(self, offset: int, direction: str, data: np.ndarray) -> Future:
        # One stream per direction, because neighbors interleave the directions differently.
        name = f"pipeline/{direction}"
        return self._pairs[offset].submit_all_to_all([_NOTHING, data][::offset], name=name, stream=name)


def _as_string(data: np.ndarray) -> np.ndarray:
    return np.array(data.tobytes(), object)  # NumPy's own string type drops trailing zeros.


def _parse(serialized: tf.Tensor, spec: tf.TensorSpec) -> tf.Tensor:
    return tf.ensure_shape(tf.io.parse_tensor(serialized, spec.dtype), spec.shape)
