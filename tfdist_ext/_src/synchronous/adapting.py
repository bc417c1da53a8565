"""Gives workers the same state when they adapt a layer to the same examples in different orders.

The moments of `Normalization` and the quantiles of `Discretization` depend on the order; vocabularies do not. The
leader posts its state under a fingerprint of the examples and continues. Another worker with that fingerprint adopts
the state before `adapt` returns, so that pipelines are traced with it. A worker with other examples keeps its own
state, which the checks of a Keras loop report.
"""

from __future__ import annotations

import collections
import contextlib
import io
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.mpi.group import MpiGroup
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.data import seeding
from tfdist_ext._src.data.preprocessing.map_function import on_element
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.synchronous import process_groups

_Method = Callable[..., Any]
# A rank cannot see that the others wait for it in MPI, which would show that the leader will post nothing.
_MPI_SECONDS = 30.0
_BATCH_OF_KERAS = 128


class _Examples:
    """A fingerprint of examples that depends neither on their order nor on their batches."""

    def __init__(self) -> None:
        self._count = self._total = 0

    def add(self, batch: Any) -> bool:
        """Includes the examples of a batch, and returns True."""
        batch = np.atleast_1d(np.asarray(batch))
        step = max(1, fingerprints.CHUNK_BYTES // max(1, batch[:1].size * 8))
        for start in range(0, len(batch) if batch.size else 0, step):
            rows = batch[start : start + step].astype(np.float64)
            self._total += int(fingerprints.of_rows(rows, len(rows)).view(np.uint64).sum())
        self._count += len(batch)
        return True

    def __str__(self) -> str:
        return f"{self._count} {self._total % 2**64:x}"


_discretized: weakref.WeakKeyDictionary[keras.Layer, _Examples] = weakref.WeakKeyDictionary()
_counts: weakref.WeakKeyDictionary[ProcessGroup, collections.Counter[str]] = weakref.WeakKeyDictionary()


def install() -> None:
    """Replaces the methods that adapt these layers, directly or within a `FeatureSpace`."""
    compat.replace(keras.layers.Normalization, "adapt", _sharing_moments)
    compat.replace(keras.layers.Discretization, "reset_state", _forgetting_values)
    compat.replace(keras.layers.Discretization, "update_state", _noting_values)
    compat.replace(keras.layers.Discretization, "finalize_state", _sharing_summary)
    for kind in (keras.layers.Normalization, keras.layers.Discretization, keras.utils.FeatureSpace):
        compat.replace(kind, "adapt", _in_one_order, layer=1)


def _group_of(layer: keras.Layer) -> ProcessGroup | None:
    strategy = tf.distribute.get_strategy() if tf.distribute.has_strategy() else None
    # A group outlives its strategy, and its leader posts nothing for the models of another kind of strategy.
    is_foreign = strategy is not None and not isinstance(strategy, tf.distribute.MultiWorkerMirroredStrategy)
    return None if is_foreign or fingerprints.is_excluded(layer) else process_groups.latest_group()


def _of_leader(group: ProcessGroup, key: str, state: Sequence[np.ndarray]) -> Sequence[np.ndarray]:
    """Returns the state that the leader has adapted under a key, or else the given one."""
    counts = _counts.setdefault(group, collections.Counter())
    counts[key] += 1
    key = f"adapt {key} {counts[key]}"
    if group.rank == 0:
        buffer = io.BytesIO()
        np.savez(buffer, *state)
        group.post_notice(key, buffer.getvalue())
        return state
    payload = group.take_notice(key, _MPI_SECONDS if isinstance(group, MpiGroup) else None)
    return state if payload is None else list(np.load(io.BytesIO(payload), allow_pickle=False).values())


def _sharing_moments(original: _Method) -> _Method:
    def adapt(self: keras.layers.Normalization, data: Any) -> None:
        if (group := _group_of(self)) is None:
            return original(self, data)
        examples = _Examples()
        is_array = isinstance(data, np.ndarray) or tf.is_tensor(data)
        original(self, data if is_array else _observed(data, examples))
        if is_array:
            examples.add(data)
        variables = self.adapt_mean, self.adapt_variance
        own = [np.asarray(variable.numpy(), np.float64) for variable in variables]
        key = f"moments {self.axis} {own[0].shape} {self.dtype_policy.name} {examples}"
        for variable, value in zip(variables, _of_leader(group, key, own), strict=True):
            variable.assign(value)
        return self.finalize_state()

    return adapt


def _observed(data: Any, examples: _Examples) -> Any:
    """Returns the batches of `data`, and adds their inputs to `examples` as they are read."""
    if not isinstance(data, tf.data.Dataset):
        return _observed_batches(data, examples) if isinstance(data, Iterable) else data
    spec = _input_of(data.element_spec)
    if not isinstance(spec, tf.TensorSpec):
        return data  # Keras raises the error.

    def observe(batch: Any) -> Any:
        with tf.control_dependencies([tf.numpy_function(examples.add, [_input_of(batch)], tf.bool)]):
            return tf.identity(_input_of(batch))

    data = data.batch(_BATCH_OF_KERAS) if spec.shape.rank == 1 else data
    return data.map(on_element(observe, data))


def _observed_batches(batches: Iterable[Any], examples: _Examples) -> Iterator[Any]:
    for batch in batches:
        yield batch
        examples.add(_input_of(batch))


def _input_of(batch: Any) -> Any:
    return batch[0] if isinstance(batch, (tuple, list)) else batch


def _forgetting_values(original: _Method) -> _Method:
    def reset_state(self: keras.layers.Discretization) -> None:
        _discretized.pop(self, None)
        original(self)

    return reset_state


def _noting_values(original: _Method) -> _Method:
    def update_state(self: keras.layers.Discretization, data: Any) -> None:
        original(self, data)
        if _group_of(self) is not None:
            # Depending on the release, a list holds numbers, or inputs and labels.
            is_flat = isinstance(data, list) and all(isinstance(one, (int, float, list)) for one in data)
            _discretized.setdefault(self, _Examples()).add(np.ravel(data if is_flat else _input_of(data)))

    return update_state


def _sharing_summary(original: _Method) -> _Method:
    def finalize_state(self: keras.layers.Discretization) -> None:
        if self in _discretized and (group := _group_of(self)) is not None:
            key = f"quantiles {self.epsilon} {_discretized[self]}"
            (self.summary,) = _of_leader(group, key, [self.summary])
        original(self)

    return finalize_state


def _in_one_order(original: _Method) -> _Method:
    """Elastic workers do not communicate outside Keras loops, so they read unseeded pipelines in a fixed order."""

    def adapt(self: keras.Layer, *args: Any, **kwargs: Any) -> Any:
        if process_groups.elastic_jobs:
            args, kwargs = tuple(map(_ordered, args)), {name: _ordered(one) for name, one in kwargs.items()}
        return original(self, *args, **kwargs)

    return adapt


def _ordered(data: Any) -> Any:
    if isinstance(data, tf.data.Dataset) and (compat.unseeded_steps(data) or compat.unordered_steps(data)):
        worker = process_groups.elastic_jobs[-1].session.group.rank  # type: ignore[attr-defined]
        with contextlib.suppress(ValueError):  # `fit` reports a pipeline that cannot be seeded.
            return seeding.order_of_seed(data, 0, worker)[0](0)
    return data
