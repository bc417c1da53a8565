"""Records the calls that `fit` makes to a `PyDataset` or a generator, and repeats them after a restart.

The state of such an input is arbitrary Python, so it is not saved. A restarted script creates the input again, and the
same calls lead to the same state. A call that uses a random generator is recorded with the generator's state, because
other code uses the generator in between. The batches of an earlier pass are loaded again only if that had changed
the dataset.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import itertools
import threading
from collections.abc import Iterator, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import python_objects
from tfdist_ext._src.step.inputs import fingerprints

BEGIN, END, READ = "on_epoch_begin", "on_epoch_end", "read"
# A generator may be waiting for the thread that wants to save.
_LOCK_SECONDS = 30.0
# Bounds the recorded states if a callback and the input take turns at one random generator.
_MAX_READS_PER_EPOCH = 16
_EXHAUSTED = object()


@dataclasses.dataclass
class Call:
    """A call to an input, or a run of reads.

    Attributes:
        source: The name of the input.
        action: What was called.
        generators: The earlier state of each random generator that the call used, by name.
        number: The number of the pass that was read.
        count: The number of batches that were requested.
    """

    source: str
    action: str
    generators: dict[str, Any]
    number: int = 0
    count: int = 0


class PythonInput:
    """The training or validation data of one `fit`, if it is a `PyDataset` or a generator.

    Args:
        name: The `source` of its calls.
        data: The object that `fit` received.
        calls: The list to which its calls are appended.
    """

    _adapter: compat.AdapterCalls

    def __init__(self, name: str, data: object, calls: list[Call]) -> None:
        self._name, self._data, self._calls = name, data, calls
        self._lock = threading.Lock()
        self._contents = python_objects.Contents(data if isinstance(data, keras.utils.PyDataset) else None)
        self._num_passes = 0
        self._needed_passes: set[int] = set()
        self._reads: list[Call] = []
        self._after_read: dict[str, Any] = {}
        self._latest_batch: Any = None
        self._replayed: dict[int, Iterator[Any]] = {}
        self._resumed: tuple[int, Iterator[Any], Iterator[Any]] | None = None
        self._unused: list[Any] = []
        self._last_reads: dict[int, Call] = {}
        self._continued: int | None = None
        self._num_used = self._num_loaded = 0
        self._is_in_epoch = self._skips_begin = False

    def follow(self, adapter: object) -> None:
        """Starts to record the calls of Keras' adapter of the data."""
        self._adapter = compat.AdapterCalls(adapter)
        self._adapter.redirect(self._pass, lambda: self._notify(BEGIN), lambda: self._notify(END))

    # --- recording -------------------------------------------------------------------------------------------------
    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Keeps the input's thread from reading."""
        is_locked = self._lock.acquire(timeout=_LOCK_SECONDS)
        try:
            yield
        finally:
            if is_locked:
                self._lock.release()

    def _generators(self) -> dict[str, Any]:
        return python_objects.global_generators() | self._contents.generators

    def generator_states(self) -> dict[str, Any]:
        """Returns the states of the random generators that the input can use."""
        return python_objects.generator_states(self._generators())

    def set_generator_states(self, states: Mapping[str, Any]) -> None:
        """Restores some of the `generator_states`."""
        for name, generator in self._generators().items():
            if name in states:
                python_objects.set_generator_state(generator, states[name])

    def _look(self) -> None:
        """Samples the dataset, and notes whether the reads since the last sample have changed it."""
        if isinstance(self._data, keras.utils.PyDataset):
            before, self._contents = self._contents, python_objects.Contents(self._data)
            if before.fingerprint != self._contents.fingerprint or before.has_iterator:
                self._needed_passes |= {call.number for call in self._reads}

    def _notify(self, action: str) -> None:
        if action == BEGIN and self._skips_begin:
            self._skips_begin = False
            return
        with self.paused():
            self._look()
            self._reads, before = [], self.generator_states()
            (self._adapter.begin_epoch if action == BEGIN else self._adapter.end_epoch)()
            after = self.generator_states()
            used = {name: state for name, state in before.items() if state != after.get(name)}
            self._calls.append(Call(self._name, action, used))
            self._look()

    def _pass(self) -> Iterator[Any]:
        with self.paused():
            resumed, self._resumed = self._resumed, None
            number, loaded, batches = resumed or (self._num_passes, iter(()), self._adapter.open_pass())
            self._num_passes = max(self._num_passes, number + 1)
        yield from loaded
        while True:
            with self.paused():
                before = self.generator_states()
                batch = next(batches, _EXHAUSTED)
                self._note_read(number, before)
                if batch is _EXHAUSTED:
                    return
                if number == self._num_passes - 1:
                    self._latest_batch = batch
            yield batch

    def _note_read(self, number: int, before: dict[str, Any]) -> None:
        after = self.generator_states()
        used = {name: state for name, state in before.items() if state != after.get(name)}
        is_interrupted = any(self._after_read.get(name, state) != state for name, state in used.items())
        if (
            not self._reads
            or self._reads[-1].number != number
            or (is_interrupted and len(self._reads) < _MAX_READS_PER_EPOCH)
        ):
            self._after_read = {}
            self._reads.append(Call(self._name, READ, {}, number))
            self._calls.append(self._reads[-1])
        call = self._reads[-1]
        call.count, call.generators = call.count + 1, used | call.generators
        self._after_read |= {name: after.get(name) for name in used}
        if self._adapter.passes_depend_on_each_other:
            self._needed_passes.add(number)

    def state(self) -> dict[str, Any]:
        """Returns what a replay needs besides the calls, as plain data. The input must be `paused`."""
        self._look()
        return {
            "num_passes": self._num_passes,
            "needed_passes": sorted(self._needed_passes),
            "generators": self.generator_states(),
            "contents": self._contents.fingerprint,
            "latest_batch": _fingerprint(self._latest_batch),
        }

    def needs(self, call: Call) -> bool:
        """Returns whether a replay may have to repeat a call."""
        return (
            call.action != READ or call.number in self._needed_passes or call.number == self._num_passes - 1
        )

    # --- replaying -------------------------------------------------------------------------------------------------
    def begin_replay(self, state: Mapping[str, Any], calls: list[Call], num_used: int | None) -> None:
        """Prepares for `repeat`.

        Args:
            state: The result of `state`.
            calls: All recorded calls.
            num_used: If training continues the last pass, how many of its first batches were trained on; else None.
        """
        self._num_passes, self._needed_passes = state["num_passes"], set(state["needed_passes"])
        self._continued = None if num_used is None else self._num_passes - 1
        self._num_used = num_used or 0
        own = [call for call in calls if call.source == self._name and call.action == READ]
        self._last_reads = {call.number: call for call in own}

    def is_repeated(self, call: Call) -> bool:
        """Returns whether `repeat` executes a call."""
        return call.action != READ or call.number in self._needed_passes or call.number == self._continued

    def repeat(self, call: Call) -> Iterator[None]:
        """Repeats a call, and yields after each batch."""
        self.set_generator_states(call.generators)
        if call.action == READ:
            yield from self._read_again(call)
        elif call.action == BEGIN:
            self._adapter.begin_epoch(loads_ahead=bool(self._replayed))
        else:
            self._adapter.end_epoch()
        if call.action != READ:
            self._is_in_epoch = call.action == BEGIN
        self._look()

    def _read_again(self, call: Call) -> Iterator[None]:
        if call.number not in self._replayed:
            self._replayed[call.number] = self._adapter.open_pass()
        for batch in itertools.islice(self._replayed[call.number], call.count):
            if call.number == self._num_passes - 1:
                self._latest_batch = batch
            if call.number == self._continued:
                if not self._num_loaded or self._num_loaded >= self._num_used:
                    self._unused.append(copy.deepcopy(batch))  # A generator may reuse its arrays.
                self._num_loaded += 1
            yield
        if call is self._last_reads[call.number] and call.number != self._continued:
            del self._replayed[call.number]

    def end_replay(self, state: Mapping[str, Any], *, is_within_epoch: bool) -> bool:
        """Lets the next pass continue the interrupted one, and returns whether the input is as it had been."""
        if self._continued in self._replayed:
            loaded, self._unused = self._unused, []
            # The reader skips the batches that were trained on, so one batch can stand in for all of them.
            used = (
                itertools.repeat(loaded.pop(0), min(self._num_used, self._num_loaded))
                if self._num_used and loaded
                else ()
            )
            self._resumed = (
                self._continued,
                itertools.chain(used, loaded),
                self._replayed.pop(self._continued),
            )
        self._skips_begin = self._is_in_epoch and is_within_epoch
        if self._is_in_epoch and not is_within_epoch:
            self._adapter.abandon_epoch()
        return self._contents.fingerprint == state["contents"] and self._has_same_batch(state)

    def has_lost_place(self, state: Mapping[str, Any]) -> bool:
        """Returns whether training would continue within a pass that has yielded other batches than before."""
        # Threads draw random numbers in any order, so their batches say nothing about the examples.
        is_threaded = isinstance(self._data, keras.utils.PyDataset) and self._data.workers > 1
        if is_threaded and self._contents.fingerprint == state["contents"]:
            return False
        return bool(self._num_used) and not self._has_same_batch(state)

    def _has_same_batch(self, state: Mapping[str, Any]) -> bool:
        return self._latest_batch is None or state["latest_batch"] in (None, _fingerprint(self._latest_batch))


def _fingerprint(batch: Any) -> str | None:
    if batch is None:
        return None
    # Ragged and sparse values are left out.
    arrays = [np.asarray(one) for one in keras.tree.flatten(batch) if isinstance(one, np.ndarray | tf.Tensor)]
    return fingerprints.of_bytes(b"".join(one.tobytes() for one in arrays if not one.dtype.hasobject))
