"""Copies each replica's part of the next batch to its device while the current step runs."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.replicas.exchanging_pipeline import allows_read_ahead, plain


def open_iterator(dataset: tf.data.Dataset, devices: Sequence[str]) -> tf.data.Iterator | DeviceIterator:
    """Opens a local pipeline of `(parts, rows)`; on the host if its elements cannot be prefetched to devices."""
    specs = tf.nest.flatten(dataset.element_spec)
    is_numeric = all(isinstance(spec, tf.TensorSpec) and spec.dtype != tf.string for spec in specs)
    if not is_numeric or not allows_read_ahead(dataset):
        return iter(dataset)

    @plain
    def one_per_device(parts: Sequence[Any], rows: tf.Tensor) -> tf.data.Dataset:
        elements = [tf.data.Dataset.from_tensors((*tf.nest.flatten(part), rows)) for part in parts]
        return functools.reduce(tf.data.Dataset.concatenate, elements)

    iterator = compat.iterate_on_devices(dataset.flat_map(one_per_device), devices)
    return DeviceIterator(iterator, dataset.element_spec, devices)


class DeviceIterator(compat.CompositeTensor):
    """An iterator of `(parts, rows)` whose parts are on the replicas' devices. Its state cannot be saved."""

    def __init__(self, iterator: Any, element_spec: Any, devices: Sequence[str]):
        self.element_spec = element_spec
        self._iterator = iterator
        self._devices = tuple(devices)

    @property
    def _type_spec(self) -> DeviceIteratorSpec:
        return DeviceIteratorSpec(tf.type_spec_from_value(self._iterator), self.element_spec, self._devices)

    def get_next(self) -> Any:
        """Returns the next element; raises `tf.errors.OutOfRangeError` at the end."""
        return self._join(self._iterator.get_next())

    def get_next_as_optional(self) -> tf.experimental.Optional:
        """Returns the next element, or an empty value at the end."""
        optionals = self._iterator.get_next_as_optional()

        def join() -> tf.experimental.Optional:
            elements = []
            for optional, device in zip(optionals, self._devices, strict=True):
                with tf.device(device):
                    elements.append(optional.get_value())
            return tf.experimental.Optional.from_value(self._join(elements))

        return tf.cond(
            optionals[0].has_value(), join, lambda: tf.experimental.Optional.empty(self.element_spec)
        )

    def _join(self, elements: Sequence[Sequence[tf.Tensor]]) -> Any:
        tensors = [*(tensor for element in elements for tensor in element[:-1]), elements[0][-1]]
        for tensor, spec in zip(tensors, tf.nest.flatten(self.element_spec), strict=True):
            tensor.set_shape(spec.shape)
        return tf.nest.pack_sequence_as(self.element_spec, tensors)


class DeviceIteratorSpec(tf.TypeSpec):
    """Type of a `DeviceIterator`."""

    value_type = property(lambda self: DeviceIterator)

    def __init__(self, iterator_spec: tf.TypeSpec, element_spec: Any, devices: tuple[str, ...]):
        self._iterator_spec = iterator_spec
        self._element_spec = element_spec
        self._devices = devices

    def _serialize(self) -> tuple[Any, ...]:
        return self._iterator_spec, self._element_spec, self._devices

    @property
    def _component_specs(self) -> list[tf.TypeSpec]:
        return [self._iterator_spec]

    def _to_components(self, value: DeviceIterator) -> list[Any]:
        return [value._iterator]

    def _from_components(self, components: Sequence[Any]) -> DeviceIterator:
        return DeviceIterator(components[0], self._element_spec, self._devices)
