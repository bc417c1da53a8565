"""The stages of a worker's pipeline that divide global batches, evenly or by shares that can change.

Workers read ahead by different amounts, so nothing that was prefetched may decide a division. `LiveDivision` takes the
shares in a last stage, which runs when a step asks for its batch. Preprocessing runs ahead under the shares of its
time, and that stage repeats it for the few batches whose shares have changed since.
"""

from __future__ import annotations

import abc
import functools
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import graph_times
from tfdist_ext._src.data import augmentation
from tfdist_ext._src.data.preprocessing.deferral import Deferred
from tfdist_ext._src.data.preprocessing.map_function import on_element
from tfdist_ext._src.data.replicas import early_split
from tfdist_ext._src.data.replicas.exchanging_pipeline import as_spec
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.inputs.shares import Shares

_HOST = "/device:CPU:0"
_EVERYTHING = augmentation.Comparison()


class LiveShares:
    """The shares by which the next batch of one input is divided.

    Args:
        extended: The strategy's extended object.
        shares: The first shares.
        is_constant: Whether they never change.

    Attributes:
        shares: The current shares.
        why_even: Why the input cannot follow other shares than even ones, or None.
        group: The group of elastic workers that the shares are for, or None.
        keeps_batch: Whether the latest batch is kept, so that its step can be repeated with other shares.
        keeper: The division that keeps it.
    """

    def __init__(self, extended: Any, shares: Shares, is_constant: bool):
        self._extended, self.shares, self.is_constant = extended, shares, is_constant
        self.why_even: str | None = None
        self.group: object = None
        self.keeps_batch = False
        self.keeper: LiveDivision | None = None
        self._weights: tf.Variable | None = None
        self._seconds: tf.Variable | None = None

    def set(self, shares: Shares) -> None:
        """Changes the shares. All workers must do so between the same two batches."""
        if shares != self.shares and self._weights is not None:
            self._weights.assign(shares.of_replicas)
        self.shares = shares

    def keep_even(self, reason: str) -> None:
        """Notes that the input is divided evenly."""
        self.why_even = reason
        self.set(self.shares.evened())

    @property
    def seconds_per_example(self) -> float:
        """How long this worker took to preprocess one of its examples in the latest batch, or 0."""
        return 0.0 if self._seconds is None else float(self._seconds.numpy())

    def weights(self) -> tf.Variable:
        """Returns the variable with `Shares.of_replicas`."""
        if self._weights is None:
            self._weights = self._extended.make_own_variable(self.shares.of_replicas, "shares", _HOST)
        return self._weights

    def new_store(self) -> tf.Variable | None:
        """Returns a variable for an optional value, if `keeps_batch`. Assigning to it copies no tensor."""
        if not self.keeps_batch:
            return None
        return self._extended.make_own_variable(_as_variant(0), "latest_batch", _HOST)

    def seconds(self) -> tf.Variable:
        """Returns the variable with `seconds_per_example`."""
        if self._seconds is None:
            self._seconds = self._extended.make_own_variable(0.0, "preprocessing_seconds", _HOST)
        return self._seconds


class Division(abc.ABC):
    """Builds a pipeline of pairs: the local replicas' batches, and the sizes of all followed by the digest.

    Attributes:
        is_constant: Whether the result of `finish` may be read ahead of the steps.
        keeps_batch: See `LiveShares`.
    """

    is_constant = True
    keeps_batch = False

    @abc.abstractmethod
    def split(self, batch: Any, digest: tf.Tensor, size: int | None) -> tuple[Any, tf.Tensor]:
        """Returns the element for a preprocessed global batch, given its static size."""

    @abc.abstractmethod
    def preprocess(
        self, early: Deferred, raw: tf.data.Dataset, compared: augmentation.Comparison
    ) -> tf.data.Dataset:
        """Returns the elements for unprocessed global batches; see `early_split.local_pipeline`."""

    def finish(self, elements: tf.data.Dataset) -> tf.data.Dataset:
        """Returns the pairs, given the elements after all prefetching."""
        return elements


class EvenDivision(Division):
    """Divides ahead of the steps, and keeps static sizes."""

    def __init__(self, replica_ids: Sequence[int], num_replicas: int):
        self._replica_ids = replica_ids
        self.shares = Shares.even(num_replicas // len(replica_ids), len(replica_ids))

    def split(self, batch: Any, digest: tf.Tensor, size: int | None) -> tuple[Any, tf.Tensor]:
        """See `Division`."""
        parts, counts = batches.split_over_replicas(batch, self._replica_ids, self.shares, size)
        return parts, tf.concat([counts, [digest]], axis=0)

    def preprocess(
        self, early: Deferred, raw: tf.data.Dataset, compared: augmentation.Comparison
    ) -> tf.data.Dataset:
        """See `Division`."""
        return early_split.local_pipeline(early, raw, self._replica_ids, self.shares, compared)


class LiveDivision(Division):
    """Follows `LiveShares`. Pass the arguments of `preprocess` if the elements come from there."""

    def __init__(
        self,
        replica_ids: Sequence[int],
        live: LiveShares,
        early: Deferred | None = None,
        compared: augmentation.Comparison = _EVERYTHING,
    ):
        self._replica_ids, self._early, self._compared = replica_ids, early, compared
        self._weights, self.is_constant = live.weights(), live.is_constant
        self._seconds = None if early is None or live.is_constant else live.seconds()
        self._finished: dict[tf.data.Dataset, tf.data.Dataset] = {}
        self._live, self._latest, self.keeps_batch = live, live.new_store(), live.keeps_batch

    def split(self, batch: Any, digest: tf.Tensor, size: int | None) -> tuple[Any, tf.Tensor]:
        """See `Division`. The batch stays whole, and the sizes are placeholders."""
        return (batch,), tf.concat([tf.zeros(self._weights.shape, tf.int64), [digest]], axis=0)

    def preprocess(
        self, early: Deferred, raw: tf.data.Dataset, compared: augmentation.Comparison
    ) -> tf.data.Dataset:
        """See `Division`. Each element also has its input, the weights that it was divided by, and its duration."""
        paired = raw.map(on_element(lambda one: (one, self._weights.read_value()), raw), synchronous=True)

        def with_note(parts: Any, note: tuple[Any, tf.Tensor]) -> tuple[Any, ...]:
            given, began = note
            # With a batch dimension, these are empty like the parts on a worker whose input has ended.
            return parts, tf.nest.map_structure(lambda leaf: leaf[None], (given, self._time(parts) - began))

        pairs = early_split.own_examples(
            early, paired, self._replica_ids, None, compared, lambda given: (given, self._time(given))
        )
        return early_split.complete(early, pairs, self._replica_ids, None, with_note)

    def _time(self, after: Any) -> tf.Tensor:
        # TensorFlow refuses to tell the time with deterministic operations, which fixed shares support.
        return tf.zeros([], tf.float64) if self._seconds is None else graph_times.time_after(after, None)

    def finish(self, elements: tf.data.Dataset) -> tf.data.Dataset:
        """See `Division`."""
        if elements not in self._finished:
            options = tf.data.Options()
            options.experimental_optimization.inject_prefetch = False
            finished = elements.map(on_element(self._divide, elements), synchronous=True)
            # Passes take turns on two pipelines at most, unless each has its own.
            self._finished = {
                **dict([*self._finished.items()][-1:]),
                elements: finished.with_options(options),
            }
            self._live.keeper, self._spec = self if self.keeps_batch else None, elements.element_spec
        return self._finished[elements]

    def again(self) -> tf.data.Dataset:
        """Returns a pipeline of the latest batch, divided by the current shares."""
        variant = tf.data.experimental.to_variant(tf.data.Dataset.from_tensors(self._latest_element()))
        return self.finish(tf.data.experimental.from_variant(variant, self._spec))

    def latest_digest(self) -> int:
        """Returns the digest of the latest batch, which does not depend on the shares."""
        return int(self._latest_element()[1][-1])

    def _latest_element(self) -> Any:
        assert self._latest is not None
        spec = tf.OptionalSpec(self._spec)
        return tf.nest.pack_sequence_as(spec, [self._latest.read_value()], expand_composites=True).get_value()

    def _divide(self, element: tuple[Any, tf.Tensor]) -> tuple[Any, tf.Tensor]:
        payload, summary = element
        if self._latest is not None:
            self._latest.assign(_as_variant(element), read_value=False)
        weights = self._weights.read_value()
        if self._early is None:
            parts, rows = batches.split_over_replicas(payload[0], self._replica_ids, weights)
        else:
            parts, rows = self._up_to_date(self._early, payload, weights)
        return parts, tf.concat([rows, [batches.digest_with_rows(summary[-1], rows)]], axis=0)

    def _up_to_date(self, early: Deferred, payload: Any, weights: tf.Tensor) -> tuple[Any, tf.Tensor]:
        parts, ((raw, used), seconds) = payload
        specs = batches.with_unknown_rows(tf.nest.map_structure(tf.type_spec_from_value, parts))
        if self._seconds is not None:
            count = tf.maximum(sum(map(batches.num_rows, parts)), 1)
            self._seconds.assign(tf.cast(tf.reduce_sum(seconds), tf.float32) / tf.cast(count, tf.float32))

        def again() -> Any:
            given = tf.data.Dataset.from_tensors((tf.nest.map_structure(lambda leaf: leaf[0], raw), weights))
            redone = early_split.local_pipeline(early, given, self._replica_ids, None, self._compared)
            return as_spec(redone.get_single_element()[0], specs)

        keep = functools.partial(as_spec, parts, specs)
        current = keep() if self.is_constant else tf.cond(tf.reduce_any(used != weights), again, keep)
        first = tf.nest.flatten(early.separate_draws(raw)[0])[0]
        size = tf.reduce_prod(tf.shape(first, tf.int64)[:2])
        return current, batches.rows_by_shares(size, weights)


def _as_variant(value: Any) -> tf.Tensor:
    return tf.nest.flatten(tf.experimental.Optional.from_value(value), expand_composites=True)[0]
