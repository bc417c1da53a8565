"""The layer that looks up and pools many features."""

from __future__ import annotations

import dataclasses
import itertools
import numbers
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HOST
from tfdist_ext._src.layers.collection import bags as bags_lib
from tfdist_ext._src.layers.collection import operations, stacks
from tfdist_ext._src.layers.collection.configs import FeatureConfig, TableConfig, checked_features
from tfdist_ext._src.layers.collection.inputs import check_inputs
from tfdist_ext._src.step.analysis import trace
from tfdist_ext._src.step.keras import patches


@dataclasses.dataclass(frozen=True, eq=False)
class _Group:
    """A stack, and the features that use it."""

    stack: stacks.FixedStack | stacks.RawStack
    features: Mapping[str, FeatureConfig]

    def pool(self, bags: bags_lib.Bags, training: bool) -> tf.Tensor:
        """Returns the concatenated results of the features."""
        stack, features, dtype = self.stack, list(self.features.values()), self.stack.variable_dtype
        chosen, count = operations.for_this_call(dtype), bags.batch_size * len(features)
        tables = np.array([stack.members.names.index(one.table) for one in features], np.int64)
        rows, places = stack.find(bags, tables, chosen, training)
        factors = [] if bags.weights is None else [tf.cast(bags.weights, dtype)]
        if any(masks := [one.mask_zero for one in features]):
            is_padding = tf.gather(masks, bags.features) & (bags.ids == 0)
            factors = [tf.where(is_padding, tf.zeros([], dtype), *(factors or [tf.ones([], dtype)]))]
        if any(means := [one.combiner == "mean" for one in features]):
            (weights,) = factors or [tf.ones_like(bags.targets, dtype)]
            totals = tf.reshape(
                tf.math.unsorted_segment_sum(weights, bags.targets, count), [-1, len(features)]
            )
            divisors = tf.reshape(tf.where(means, totals, tf.ones([], dtype)), [-1])
            factors = [tf.math.divide_no_nan(weights, tf.gather(divisors, bags.targets))]
        pooled = chosen.pool(rows, places, bags.targets, count, *factors)
        return tf.reshape(pooled, [bags.batch_size, len(features) * stack.output_dim])


@keras.saving.register_keras_serializable(package="tfdist_ext")
class EmbeddingCollection(keras.Layer):
    """Looks up and pools many named features in one layer, like TorchRec's `EmbeddingBagCollection`.

    Tables of one width and kind share one variable, so the graph does not grow with their number. What an optimizer
    computes per variable, such as `clipnorm`, therefore applies to these tables together. Checkpoints, warm starts
    and exports address each table by its name.

    The IDs of a feature have shape `[batch]`, or `[batch, ids]` and are dense, ragged or sparse. Entries of the input
    that are not features are ignored.

    The gradients of repeated IDs are summed, with or without a strategy. XLA does not compile the layer.

    Args:
        tables: The tables by name.
        features: The features by name: each a `FeatureConfig`, or the name of its table. By default, each table has
            one feature of the same name.
        concatenate: Whether to return one tensor with the results in the order of `features`, which is faster than
            concatenating them afterwards.
        shard_over_workers: See `ShardedEmbedding`. Here it is the default.
        num_shards: See `ShardedEmbedding`.
        lazy: See `ShardedEmbedding`. Here it also applies without a strategy.
        **kwargs: As for `keras.Layer`.

    Call arguments:
        inputs: A dictionary with the IDs of each feature, or one matrix with the `columns` of all in their order.
        weights: A weight for each ID: a dictionary for some of the features, or a matrix like `inputs`.
        training: See `DynamicEmbedding`.

    Output shape: a dictionary with `[batch, output_dim]` for each feature, or these concatenated.

    Example:
        >>> layer = EmbeddingCollection(
        ...     {"users": TableConfig(1000, 4, raw_ids=True), "items": TableConfig(50, 8)},
        ...     {"user": "users", "item": "items", "history": FeatureConfig("items", combiner="mean")},
        ... )
        >>> batch = {"user": tf.constant(["a", "b"]), "item": tf.constant([3, 7])}
        >>> found = layer({**batch, "history": tf.ragged.constant([[1, 2, 1], []])})
        >>> {name: tuple(found[name].shape) for name in ("user", "item", "history")}
        {'user': (2, 4), 'item': (2, 8), 'history': (2, 8)}
    """

    def __init__(
        self,
        tables: Mapping[str, TableConfig],
        features: Mapping[str, FeatureConfig | str] | None = None,
        *,
        concatenate: bool = False,
        shard_over_workers: bool = True,
        num_shards: int | None = None,
        lazy: bool = False,
        **kwargs: Any,
    ):
        named = checked_features(tables, features)
        super().__init__(**{"autocast": False, **kwargs})
        tables = {
            name: dataclasses.replace(table, initializer=keras.initializers.get(table.initializer))
            for name, table in sorted(tables.items())
        }
        options = {"shard_over_workers": shard_over_workers, "num_shards": num_shards, "lazy": lazy}
        groups = []
        for stack in stacks.create(
            self.name, tables, dtype=self.variable_dtype, trainable=self.trainable, **options
        ):
            setattr(self, stack.name, stack)  # TensorFlow's checkpoints find layers through attributes.
            groups.append(
                _Group(stack, {n: one for n, one in named.items() if one.table in stack.members.names})
            )
        self._settings = _Settings(tables, named, groups, options)
        self.concatenate, self.supports_jit = concatenate, False
        patches.install()

    def build(self, input_shape: Any = None) -> None:
        """See `keras.Layer`."""
        for group in self._settings.groups:
            if not group.stack.built:
                group.stack.build()

    @tf.autograph.experimental.do_not_convert
    def call(self, inputs: Any, weights: Any = None, training: bool | None = None) -> Any:
        """Returns the pooled rows of each feature."""
        if compat.is_compiling():
            raise NotImplementedError(
                f"XLA cannot validate or deduplicate the IDs of `{self.name}`. Use `jit_compile=False`; on TPUs, use "
                "`keras.layers.Embedding`."
            )
        settings, pooled = self._settings, []
        batch_size = check_inputs(self.name, settings.tables, settings.features, inputs, weights)
        with tf.device(HOST):
            all_bags = list(self._bags(inputs, weights))
        for group, bags in zip(settings.groups, all_bags, strict=True):
            pooled.append(tf.cast(group.pool(bags, bool(training)), self.compute_dtype))
            pooled[-1].set_shape([batch_size, None])
        outputs = self._arranged(pooled)
        if (analysis := trace.current()) is not None:  # It cannot follow the examples through deduplication.
            used = [inputs[name] for name in settings.features] if isinstance(inputs, Mapping) else inputs
            analysis.trust((used, weights), outputs)
        return outputs

    def _bags(self, inputs: Any, weights: Any) -> Iterator[bags_lib.Bags]:
        if isinstance(inputs, Mapping):
            for group in self._settings.groups:
                ids, own = ([given.get(name) for name in group.features] for given in (inputs, weights or {}))
                yield bags_lib.of_features(ids, own, group.stack.to_ids, self.variable_dtype)
            return
        names = [name for name, one in self._settings.features.items() for _ in range(one.columns)]
        matrices = [
            tf.transpose(tf.ensure_shape(x, [None, len(names)])) for x in (inputs, weights) if x is not None
        ]
        for group in self._settings.groups:
            columns = [column for column, name in enumerate(names) if name in group.features]
            own = matrices if len(columns) == len(names) else [tf.gather(one, columns) for one in matrices]
            runs = np.arange(len(group.features)).repeat([one.columns for one in group.features.values()])
            yield bags_lib.of_columns(group.stack.to_ids(own[0]), (*own, None)[1], runs, len(group.features))

    def _arranged(self, pooled: Sequence[tf.Tensor]) -> Any:
        """Returns the output, given the result of each group."""
        groups, names = self._settings.groups, self._settings.features
        group_of = {name: group for group in groups for name in group.features}
        runs = [list(run) for _, run in itertools.groupby(names, group_of.get if self.concatenate else None)]
        parts: dict[str, tf.Tensor] = {}
        for group, whole in zip(groups, pooled, strict=True):
            widths = {run[0]: len(run) * group.stack.output_dim for run in runs if run[0] in group.features}
            own = tf.split(whole, list(widths.values()), 1) if len(widths) > 1 else [whole]
            parts.update(zip(widths, own, strict=True))
        ordered = {run[0]: parts[run[0]] for run in runs}
        return tf.concat(list(ordered.values()), 1) if self.concatenate else ordered

    def items(self, table: str, batch_size: int = 65_536) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yields the int64 IDs of a table with their vectors, in batches of at most `batch_size`.

        In place of a raw ID that has a fingerprint, that is listed. The layer accepts it as the same ID.

        Runs on: every worker if the tables are sharded over workers. Each gets all batches.
        """
        if not isinstance(batch_size, numbers.Integral) or batch_size < 1:
            raise ValueError(f"Argument `batch_size` must be a positive integer; received {batch_size!r}.")
        stack, index = self._find(table)
        return stack.items_of(index, batch_size)

    def assign(self, table: str, ids: Any, vectors: Any) -> None:
        """Sets rows of a table; see `DynamicEmbedding.assign`. A table without raw IDs keeps its optimizer slots.

        Runs on: every worker, with the same arguments, between steps; only the chief with parameter servers.
        """
        stack, index = self._find(table)
        stack.assign_to(index, ids, vectors)

    def remove(self, table: str, ids: Any) -> None:
        """Frees rows of a table with raw IDs; see `DynamicEmbedding.remove`."""
        stack, index = self._find(table)
        if not isinstance(stack, stacks.RawStack):
            raise ValueError(f"Table `{table}` has fixed rows. Overwrite them with `assign`.")
        stack.remove(stack.keys_of(index, ids))

    def statistics(self) -> dict[str, dict[str, int]]:
        """Returns the `DynamicEmbedding.statistics` of each table with raw IDs, by name."""
        found = dict.fromkeys(self._find(name)[0] for name in self._settings.tables)
        raw = (stack for stack in found if isinstance(stack, stacks.RawStack))
        return {name: counts for stack in raw for name, counts in stack.statistics_by_table().items()}

    def _find(self, table: str) -> tuple[stacks.FixedStack | stacks.RawStack, int]:
        if not self.built:
            raise ValueError(f"Layer `{self.name}` is not built. Call it, or its model, on a batch first.")
        for stack in (group.stack for group in self._settings.groups):
            if table in stack.members.names:
                return stack, stack.members.names.index(table)
        raise ValueError(f"Layer `{self.name}` has no table {table!r}, only {list(self._settings.tables)}.")

    def compute_output_shape(self, input_shape: Any) -> Any:
        """See `keras.Layer`."""
        tables, features = self._settings.tables, self._settings.features
        size = (input_shape[next(iter(features))] if isinstance(input_shape, Mapping) else input_shape)[0]
        widths = {name: tables[one.table].output_dim for name, one in features.items()}
        return (size, sum(widths.values())) if self.concatenate else {n: (size, w) for n, w in widths.items()}

    def compute_output_spec(self, inputs: Any, weights: Any = None, training: Any = None) -> Any:
        """See `keras.Layer`."""
        size = check_inputs(self.name, self._settings.tables, self._settings.features, inputs, weights)
        shapes = self.compute_output_shape((size,))
        return keras.tree.map_shape_structure(
            lambda shape: keras.KerasTensor(shape, self.compute_dtype), shapes
        )

    def get_config(self) -> dict[str, Any]:
        """See `keras.Layer`."""
        settings, serialize = self._settings, keras.initializers.serialize
        return {
            **super().get_config(),
            # Lists keep their order wherever a configuration is stored.
            "tables": [
                [n, {**vars(t), "initializer": serialize(t.initializer)}] for n, t in settings.tables.items()
            ],
            "features": [[name, dict(vars(one))] for name, one in settings.features.items()],
            "concatenate": self.concatenate,
            **settings.options,
        }

    @classmethod
    def from_config(cls, config: dict[str, Any]) -> Self:
        """See `keras.Layer`."""
        tables = {name: TableConfig(**one) for name, one in config["tables"]}
        features = {name: FeatureConfig(**one) for name, one in config["features"]}
        return cls(**{**config, "tables": tables, "features": features})


@dataclasses.dataclass(frozen=True, eq=False)
class _Settings:
    """Keeps the containers of the layer from being tracked, and reordered, by Keras and TensorFlow."""

    tables: Mapping[str, TableConfig]
    features: Mapping[str, FeatureConfig]
    groups: Sequence[_Group]
    options: Mapping[str, Any]
