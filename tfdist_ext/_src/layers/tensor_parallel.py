"""Layers whose weights and computation are split over the workers of a `Layout(tensor=...)`.

Under any other strategy, or none, they are the Keras layers from which they inherit.

References:
    Shoeybi et al., "Megatron-LM: Training Multi-Billion Parameter Language Models Using Model Parallelism", 2019.
"""

from __future__ import annotations

import contextlib
import functools
from typing import Any, TypeVar

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import ids as ids_lib
from tfdist_ext._src.synchronous.tensor_parallel.split_tensors import (
    Split,
    checked,
    joined,
    part_of,
    replicated,
    summed,
)
from tfdist_ext._src.synchronous.tensor_parallel.variable import SplitAxes, read_part, split_of, splitting

_Shape = tuple[int | None, ...]
_Class = TypeVar("_Class", bound=type)


def _interchangeable(layer_class: _Class) -> _Class:
    """Registers a layer, and gives it the `__name__` of its base, under which Keras' files store its weights."""
    keras.saving.register_keras_serializable("tfdist_ext")(layer_class)
    layer_class.__name__ = layer_class.__bases__[0].__name__
    return layer_class


def split_axes(layer: keras.Layer) -> SplitAxes:
    """Returns the weights of a built layer that tensor parallelism shards, each with its axis."""
    axes: list[tuple[keras.Layer, dict[str, int]]] = []
    if isinstance(layer, ColumnParallelDense):
        axes = [(layer, {"kernel": 1, "bias": 0})]
    elif isinstance(layer, (RowParallelDense, VocabularyParallelEmbedding)):
        axes = [(layer, {"kernel": 0, "embeddings": 0})]
    elif isinstance(layer, HeadParallelAttention):
        axes = [
            (dense, {"kernel": 0} if dense is layer.output_dense else {"kernel": 1, "bias": 0})
            for dense in _projections(layer)
        ]
    return [(w, by_name[w.name]) for owner, by_name in axes for w in owner.weights if w.name in by_name]


def _projections(attention: keras.Layer) -> list[keras.layers.EinsumDense]:
    return [layer for layer in compat.layers_of(attention) if isinstance(layer, keras.layers.EinsumDense)]


@_interchangeable
class ColumnParallelDense(keras.layers.Dense):
    """A `keras.layers.Dense` of which each tensor-parallel worker holds and computes some units.

    Runs on: every worker. The output has its usual shape. If only elementwise operations lead from it to a
    `RowParallelDense`, the pair costs one all-reduce in each pass; any other use gathers it.

    Example:
        >>> block = keras.Sequential([ColumnParallelDense(32, activation="gelu"), RowParallelDense(8)])
        >>> block(tf.ones([2, 8])).shape
        TensorShape([2, 8])
    """

    def build(self, input_shape: _Shape) -> None:
        """See `keras.layers.Layer`."""
        with splitting(self, lambda: split_axes(self)):
            super().build(input_shape)

    def call(self, inputs: Any, training: bool | None = None) -> tf.Tensor:
        """See `keras.layers.Dense`."""
        if self.lora_enabled or not isinstance(inputs, tf.Tensor) or not (split := split_of(self.kernel, -1)):
            return super().call(inputs, training)
        outputs = keras.ops.matmul(
            replicated(checked(inputs, split.host), split.host), read_part(self.kernel)
        )
        if self.bias is not None:
            outputs = keras.ops.add(outputs, read_part(self.bias))
        if self.activation is keras.activations.silu:  # Its custom gradient hides that it is elementwise.
            return joined(self.activation(outputs), split)
        return self.activation(joined(outputs, split))


@_interchangeable
class RowParallelDense(keras.layers.Dense):
    """A `keras.layers.Dense` of which each tensor-parallel worker holds the weights of some input features.

    Runs on: every worker. Use it after a `ColumnParallelDense`.

    Example:
        >>> RowParallelDense(8)(tf.ones([2, 32])).shape
        TensorShape([2, 8])
    """

    def build(self, input_shape: _Shape) -> None:
        """See `keras.layers.Layer`."""
        with splitting(self, lambda: split_axes(self)):
            super().build(input_shape)

    def call(self, inputs: Any, training: bool | None = None) -> tf.Tensor:
        """See `keras.layers.Dense`."""
        if self.lora_enabled or not isinstance(inputs, tf.Tensor) or not (split := split_of(self.kernel, -1)):
            return super().call(inputs, training)
        own = part_of(checked(inputs, split.host), split)
        outputs = summed(keras.ops.matmul(own, read_part(self.kernel)), split.host)
        return self.activation(outputs if self.bias is None else keras.ops.add(outputs, self.bias))


@_interchangeable
class HeadParallelAttention(keras.layers.MultiHeadAttention):
    """A `keras.layers.MultiHeadAttention` of which each tensor-parallel worker holds and computes some heads.

    Runs on: every worker. Self-attention costs one all-reduce in each pass.

    Example:
        >>> tokens = tf.ones([2, 5, 16])
        >>> HeadParallelAttention(num_heads=4, key_dim=4)(tokens, tokens, use_causal_mask=True).shape
        TensorShape([2, 5, 16])
    """

    def build(self, query_shape: _Shape, value_shape: _Shape, key_shape: _Shape | None = None) -> None:
        """See `keras.layers.Layer`."""
        with splitting(self, lambda: split_axes(self)):
            super().build(query_shape, value_shape, key_shape)

    def call(
        self,
        query: tf.Tensor,
        value: tf.Tensor,
        key: tf.Tensor | None = None,
        query_mask: tf.Tensor | None = None,
        value_mask: tf.Tensor | None = None,
        key_mask: tf.Tensor | None = None,
        attention_mask: tf.Tensor | None = None,
        return_attention_scores: bool = False,
        training: bool | None = None,
        use_causal_mask: bool = False,
    ) -> Any:
        """See `keras.layers.MultiHeadAttention`."""
        inputs, masks = [query, value, value if key is None else key], (query_mask, value_mask, key_mask)
        options = return_attention_scores, training, use_causal_mask
        if (heads := self._split_of_scores()) is None:
            return super().call(*inputs, *masks, attention_mask, *options)
        copies = {id(x): replicated(checked(x, heads.host), heads.host) for x in inputs}
        compat.move_attention_mask(inputs, copies[id(query)])
        rank_of_scores = len(query.shape) + len(self.attention_axes)
        if attention_mask is not None and len(attention_mask.shape) == rank_of_scores:
            own = tf.range(heads.start, heads.start + heads.size) % tf.shape(attention_mask)[heads.axis]
            attention_mask = tf.gather(attention_mask, own, axis=heads.axis)
        with self._on_own_heads(heads):
            results = super().call(*[copies[id(x)] for x in inputs], *masks, attention_mask, *options)
        partial = results[0] if return_attention_scores else results
        outputs = summed(partial, heads.host)
        if self.use_bias:
            outputs = keras.ops.add(outputs, self.output_dense.bias)
        compat.move_attention_mask([partial], outputs)
        return (outputs, joined(results[1], heads)) if return_attention_scores else outputs

    def _split_of_scores(self) -> Split | None:
        needs_all_heads = not compat.has_stock_attention(self) or any(
            dense.lora_enabled or dense.quantization_mode or dense.activity_regularizer
            for dense in _projections(self)
        )
        return (
            None if needs_all_heads else split_of(self.query_dense.kernel, -2 * len(self.attention_axes) - 1)
        )

    def _on_own_heads(self, heads: Split) -> contextlib.ExitStack:
        parts, stack = [(weight, read_part(weight)) for weight, _ in split_axes(self)], contextlib.ExitStack()
        for weight, part in parts:
            stack.enter_context(compat.reading_as(weight, part))
        stack.enter_context(compat.replaced(self.output_dense, bias=None))
        stack.enter_context(compat.wrapping_attention_dropout(self, functools.partial(_dropout, heads)))
        return stack


def _dropout(heads: Split, layer: keras.Layer, scores: tf.Tensor, training: bool | None) -> tf.Tensor:
    """Applies this worker's part of the mask that one device would generate."""
    return part_of(layer(joined(scores, heads), training=training), heads)


@_interchangeable
class VocabularyParallelEmbedding(keras.layers.Embedding):
    """A `keras.layers.Embedding` of which each tensor-parallel worker holds a range of the vocabulary.

    Runs on: every worker. A lookup costs one all-reduce. The gradient is dense under every strategy, so the gradients
    of repeated IDs are summed before the optimizer sees them. For large sparse tables, use `ShardedEmbedding`.

    Example:
        >>> embedding = VocabularyParallelEmbedding(100, 8)
        >>> embedding(embedding(tf.constant([[1, 2, 3]])), reverse=True).shape
        TensorShape([1, 3, 100])
    """

    def build(self, input_shape: _Shape | None = None) -> None:
        """See `keras.layers.Layer`."""
        with splitting(self, lambda: split_axes(self)):
            super().build(input_shape)

    def call(self, inputs: Any, reverse: bool = False) -> Any:
        """Looks up IDs. With `reverse`, multiplies vectors by the transposed table, for tied output weights."""
        split = None if self.lora_enabled else split_of(self.embeddings, -1)
        table = keras.ops.cast(
            self.embeddings if split is None else read_part(self.embeddings), self.compute_dtype
        )
        if reverse:
            inputs = tf.cast(inputs, self.compute_dtype)
            logits = tf.einsum(
                "...d,vd->...v",
                inputs if split is None else replicated(checked(inputs, split.host), split.host),
                table,
            )
            return logits if split is None else joined(logits, split)
        ids = ids_lib.as_ids(inputs)
        if split is None:
            return keras.ops.take(
                tf.reshape(table, table.shape), ids, axis=0
            )  # The reshape makes the gradient dense.
        return ids_lib.look_up(
            functools.partial(_look_up, table, split), ids_lib.checked(self.embeddings, ids)
        )

    def compute_mask(self, inputs: Any, mask: Any = None) -> Any:
        """Returns Keras' mask of IDs. A reversed call keeps the mask of its input."""
        is_reversed = "float" in keras.backend.standardize_dtype(inputs.dtype) and (
            mask is not None or (len(inputs.shape) > 2 and inputs.shape[-1] == self.output_dim)
        )
        return mask if is_reversed else super().compute_mask(inputs, mask)

    def compute_output_spec(self, inputs: keras.KerasTensor, reverse: bool = False) -> keras.KerasTensor:
        """See `keras.layers.Layer`."""
        if reverse:
            return keras.KerasTensor((*inputs.shape[:-1], self.input_dim), self.compute_dtype)
        return super().compute_output_spec(inputs)


def _look_up(shard: tf.Tensor, split: Split, ids: tf.Tensor) -> tf.Tensor:
    rows = checked(ids, split.host) % sum(split.sizes) - split.start
    is_own = (rows >= 0) & (rows < split.size)
    found = tf.gather(shard, tf.where(is_own, rows, tf.zeros_like(rows)))
    return summed(tf.where(is_own[..., None], found, tf.zeros([], shard.dtype)), split.host)
