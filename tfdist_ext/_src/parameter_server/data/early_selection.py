"""Separates a pipeline into raw batches and their preprocessing, so that a worker can select batches in between."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data import dataset_graphs, example_shards
from tfdist_ext._src.data.preprocessing import deferral
from tfdist_ext._src.data.preprocessing.map_function import on_element


class Stages:
    """Stages that any task can append to a pipeline.

    They are traced once, here. Tracing registers functions with all tasks, which could block while one has failed.

    Args:
        append: Takes a dataset and the arguments, and returns a dataset.
        element_spec: The element spec of that input.
        *argument_specs: The specs of the arguments.
    """

    def __init__(
        self, append: Callable[..., tf.data.Dataset], element_spec: Any, *argument_specs: tf.TensorSpec
    ):
        def traced(variant: tf.Tensor, *arguments: tf.Tensor) -> tf.Tensor:
            result = append(compat.VariantDataset(variant, element_spec), *arguments)
            self._element_spec = result.element_spec
            return tf.data.experimental.to_variant(result)

        with tf.device(None):
            self._function = tf.function(traced, autograph=False).get_concrete_function(
                tf.TensorSpec([], tf.variant), *argument_specs
            )

    def __call__(self, dataset: tf.data.Dataset, *arguments: tf.Tensor) -> tf.data.Dataset:
        """Returns the longer pipeline, on the current device."""
        variant = self._function(tf.data.experimental.to_variant(dataset), *arguments)
        result = compat.VariantDataset(variant, self._element_spec)
        result.tfdist_input = dataset  # It owns the seed generators.
        return result

    def operations(self) -> list[str]:
        """Returns the types of its dataset operations."""
        return [op.type for op in self._function.graph.get_operations() if "Dataset" in op.type]


class Preprocessing:
    """The pending work of a pipeline.

    Attributes:
        deferred: The two halves.
        graph: The graph of the raw batches.
        finish: Preprocesses raw batches.
    """

    def __init__(self, deferred: deferral.Deferred):
        self.deferred = deferred
        # The filter makes the source produce skipped elements normally, as it did for the `map` that was removed.
        raw = deferred.source.filter(on_element(lambda _: True, deferred.source))
        self.graph = dataset_graphs.graph_of(raw)
        self.finish = Stages(deferred.finish, raw.element_spec)


def preprocessing_of(dataset: tf.data.Dataset, is_shared: bool) -> Preprocessing | None:
    """Returns the work that can follow the selection of batches, or None if there is none.

    Args:
        dataset: A serializable pipeline.
        is_shared: Whether several workers divide it, so that remaining work is repeated and worth a warning.
    """
    deferred = deferral.defer(dataset)
    if is_shared:
        deferral.report_obstacle(deferred.obstacle, example_shards.may_help(dataset))
    return Preprocessing(deferred) if deferred.has_work else None
