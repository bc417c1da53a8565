"""Answers the calls of graphs for rows, in any process that has registered it.

A call carries the plan and the positions, so its result does not depend on earlier calls or on the process. The open
streams are only a cache, because a function cannot know which iterator calls it or when that iterator is closed.
"""

from __future__ import annotations

import functools
import threading
import time
from typing import TYPE_CHECKING

import numpy as np

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.parquet_reader.plan import Plan, UnreadableError

if TYPE_CHECKING:
    from tfdist_ext._src.data.parquet_reader.stream import Stream

# The suffix is the version of the protocol.
TOKEN = f"{compat.DECODER_TOKEN}parquet_1"
_STREAMS_PER_PLAN = 8
_IDLE_SECONDS = 30.0


def require_pyarrow() -> None:
    """Raises `ModuleNotFoundError` with the remedy unless pyarrow is installed."""
    try:
        import pyarrow  # noqa: F401
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            "Reading Parquet files requires pyarrow. Install tfdist_ext with the `parquet` extra on every task.",
            name="pyarrow",
        ) from error


class Service:
    """The open streams of a process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # By the key of a plan: the streams that no call is using, each with the time of its last use, oldest first.
        self._idle: dict[bytes, list[tuple[Stream, float]]] = {}

    def __call__(self, key: bytes, content: bytes, requests: np.ndarray) -> list[np.ndarray]:
        """Returns an error message, which is empty on success, and the arrays of `Plan.output_dtypes`.

        Args:
            key: The fingerprint of `content`.
            content: The serialized plan.
            requests: `[examples, 2]`: the seed of the pass XOR the fingerprint of the files, and the position.

        Raises:
            OSError: The storage failed.
        """
        mixed_seed, position = requests[0].tolist()
        stream = self._take(key, content, mixed_seed, position)
        try:
            outputs = stream.read(requests[:, 1])
        except UnreadableError as error:
            # TensorFlow would log an exception, and add a traceback to its message.
            empty = (np.empty(0, "S" if dtype == "string" else dtype) for dtype in stream.plan.output_dtypes)
            return [np.array(str(error).encode(errors="replace"), object), *empty]
        if position < stream.plan.last_batch:
            with self._lock:
                streams = self._idle.setdefault(key, [])
                streams[:] = [*streams[1 - _STREAMS_PER_PLAN :], (stream, time.monotonic())]
        return [np.array(b"", object), *outputs]

    def _take(self, key: bytes, content: bytes, mixed_seed: int, position: int) -> Stream:
        """Removes and returns the stream that is closest before a position, or returns a new one."""
        with self._lock:
            streams = self._idle.get(key, [])
            plan = streams[0][0].plan if streams else Plan.from_bytes(content)
            seed = mixed_seed ^ plan.fingerprint
            usable = [pair for pair in streams if pair[0].seed == seed and pair[0].start <= position]
            closest = max(usable, key=lambda pair: pair[0].start, default=None)
            if closest is not None:
                streams.remove(closest)
                return closest[0]
            # Streams of abandoned passes are released when another one is opened.
            oldest = time.monotonic() - _IDLE_SECONDS
            recent = {
                name: [pair for pair in pairs if pair[1] > oldest] for name, pairs in self._idle.items()
            }
            self._idle = {name: pairs for name, pairs in recent.items() if pairs}
        require_pyarrow()
        from tfdist_ext._src.data.parquet_reader import stream

        return stream.Stream(plan, seed)


@functools.cache
def register() -> Service:
    """Lets graphs in this process call the service. The cache keeps it alive."""
    service = Service()
    compat.register_python_function(TOKEN, service)
    return service
