"""Lets a training step select the elements of its worker's pipeline, before they are preprocessed.

The pipeline takes one message from a queue for each raw batch, and drops the batch if the message is empty. If batches
are divided, it then yields the part that each further message names, until an empty one. A step sends the messages of
its `Command`, and takes an element. It can also select the next one, which the pipeline then prepares meanwhile.
"""

from __future__ import annotations

import uuid
from typing import Any

import tensorflow as tf

from tfdist_ext._src.data.preprocessing import batch_maps, deferral
from tfdist_ext._src.data.preprocessing.map_function import on_element
from tfdist_ext._src.data.replicas import early_split
from tfdist_ext._src.parameter_server.data.early_selection import Stages
from tfdist_ext._src.parameter_server.update_policies.cursors import Command
from tfdist_ext._src.parameter_server.update_policies.records import WHOLE, Part
from tfdist_ext._src.step.inputs import batches

_NONE_SPEC = type(tf.type_spec_from_value(None))
_QUEUE = tf.TensorSpec([], tf.resource)
# The first example of a part, their number, and the size of the batch.
_SPAN = tf.TensorSpec([3], tf.int64)


def source_spec(element_spec: Any) -> tuple[Any, ...]:
    """Returns the specs of the argument of `read`."""
    return tf.data.IteratorSpec(element_spec), _QUEUE, tf.TensorSpec([len(Command())], tf.int64)


def new_queue() -> tf.Tensor:
    """Returns the queue for one iterator, on the current device."""
    name = f"tfdist_ext_selection_{uuid.uuid4().hex}"
    return tf.raw_ops.FIFOQueueV2(component_types=[tf.int64], shapes=[[]], shared_name=name)


def read(source: tuple[tf.data.Iterator, tf.Tensor, tf.Tensor]) -> Any:
    """Returns the element that a command selects, given an iterator, its queue and the command."""
    iterator, queue, numbers = source
    command = Command(*tf.unstack(numbers))
    last = command.first + command.second
    counts = tf.range(1, last + 1, dtype=tf.int64)
    messages = tf.cast((counts == command.first) | (counts == last), tf.int64) * (
        command.start * (WHOLE + 1) + command.stop
    )
    with tf.control_dependencies([tf.raw_ops.QueueEnqueueManyV2(handle=queue, components=[messages])]):
        discards = tf.identity(command.discards > 0)
    ready = tf.cond(discards, lambda: iterator.get_next_as_optional().has_value(), lambda: discards)
    with tf.control_dependencies([ready]):
        return iterator.get_next()


def whole_batches(element_spec: Any, deferred: deferral.Deferred | None) -> Stages:
    """Returns the stages that take a queue, select batches and then do the pending work, if there is any."""

    def append(raw: tf.data.Dataset, queue: tf.Tensor) -> tf.data.Dataset:
        selected = _selected(raw, queue)
        return selected if deferred is None else deferred.finish(selected)

    return Stages(append, element_spec if deferred is None else deferred.source.element_spec, _QUEUE)


def parts(element_spec: Any, deferred: deferral.Deferred | None) -> Stages:
    """Like `whole_batches`, for elements of `part_spec`."""
    obstacle = None if deferred is None else early_split.why_whole_batches(deferred)

    def append(raw: tf.data.Dataset, queue: tf.Tensor) -> tf.data.Dataset:
        def repeated(element: Any) -> tf.data.Dataset:
            copies = tf.data.Dataset.from_tensors(element).repeat()
            pairs = copies.map(on_element(lambda one: (one, _receive(queue)), copies))
            return pairs.take_while(on_element(lambda pair: pair[1] > 0, pairs))

        selected = _selected(raw, queue)
        pairs = selected.flat_map(on_element(repeated, selected))
        if deferred is None:
            return pairs.map(on_element(lambda pair: take_part(pair[0], _part_in(pair[1])), pairs))
        return (_cut_early if obstacle is None else _cut_late)(deferred, pairs)

    return Stages(append, element_spec if deferred is None else deferred.source.element_spec, _QUEUE)


def can_divide(element_spec: Any) -> bool:
    """Returns whether all components of a batch have examples along their first axis, as far as specs show."""
    tensors = tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec
    specs = [spec for spec in tf.nest.flatten(element_spec) if not _is_absent(spec)]
    return not batches.has_mixed_sizes(specs) and all(
        isinstance(spec, tensors) and spec.shape.rank for spec in specs
    )


def part_spec(element_spec: Any) -> tuple[Any, tf.TensorSpec]:
    """Returns the specs of the result of `take_part`."""
    return batches.with_unknown_rows(element_spec), _SPAN


def take_part(batch: Any, part: Part) -> tuple[Any, tf.Tensor]:
    """Returns a part of a batch, and `[start, size, size of the batch]`.

    An empty part holds another example, so that a step can run on it. If the components have different sizes, no
    division is known to be right, and the first part holds everything.
    """
    leaves = tf.nest.flatten(batch)
    sizes = batches.component_sizes([leaf for leaf in leaves if not _is_absent(leaf)])
    is_uniform = tf.reduce_all(sizes == sizes[0])
    everything = tf.stack([0, sizes[0] * tf.cast(part.start == 0, tf.int64), sizes[0]])
    span = tf.where(is_uniform, _span_of(part, sizes[0]), everything)
    start, size = _computed_rows(span)
    size = tf.where(is_uniform, size, tf.reduce_max(sizes))
    cut = [leaf if _is_absent(leaf) else batches.slice_rows(leaf, start, size) for leaf in leaves]
    return tf.nest.pack_sequence_as(batch, cut), span


def _is_absent(leaf: Any) -> bool:
    return leaf is None or isinstance(leaf, (tf.OptionalSpec, tf.experimental.Optional, _NONE_SPEC))


def _receive(queue: tf.Tensor) -> tf.Tensor:
    (message,) = tf.raw_ops.QueueDequeueV2(handle=queue, component_types=[tf.int64])
    return tf.ensure_shape(message, [])


def _selected(raw: tf.data.Dataset, queue: tf.Tensor) -> tf.data.Dataset:
    return raw.filter(on_element(lambda _: _receive(queue) > 0, raw))


def _part_in(message: tf.Tensor) -> Part:
    return Part(message // (WHOLE + 1), message % (WHOLE + 1))


def _span_of(part: Part, total: tf.Tensor) -> tf.Tensor:
    start, stop = ((bound * total + WHOLE // 2) // WHOLE for bound in part)
    return tf.stack([start, stop - start, total])


def _computed_rows(span: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    start, size, total = tf.unstack(span)
    one = tf.ones_like(size)
    return tf.maximum(tf.minimum(start, total - 1), one - 1), tf.minimum(tf.maximum(size, one), total)


def _cut_late(deferred: deferral.Deferred, pairs: tf.data.Dataset) -> tf.data.Dataset:
    def separate(pair: tuple[Any, tf.Tensor]) -> tuple[Any, Any]:
        batch, draws = deferred.separate_draws(pair[0])
        return batch, (draws, pair[1])

    def complete(pair: tuple[Any, Any]) -> tuple[Any, tf.Tensor]:
        batch, (draws, message) = pair
        return take_part(deferred.apply_maps(batch, draws), _part_in(message))

    return deferred.map(deferred.join_inputs(pairs.map(on_element(separate, pairs))), complete)


def _cut_early(deferred: deferral.Deferred, pairs: tf.data.Dataset) -> tf.data.Dataset:
    def select(pair: tuple[Any, tf.Tensor]) -> tuple[Any, Any]:
        batch, draws = deferred.separate_draws(pair[0])
        part, span = take_part(batch, _part_in(pair[1]))
        return part, (draws, span)

    def complete(pair: tuple[Any, Any]) -> tuple[Any, tf.Tensor]:
        part, (draws, span) = pair
        if not any(map(batch_maps.needs_full_size, deferred.maps)):
            return deferred.apply_maps(part, draws), span
        # Copies of its own examples stand in for those of other parts.
        start, size = _computed_rows(span)
        slots = tf.clip_by_value(tf.range(span[2]) - start, 0, size - 1)
        batch = deferred.apply_maps(tf.nest.map_structure(lambda leaf: tf.gather(leaf, slots), part), draws)
        return batches.slice_rows(batch, start, size), span

    return deferred.map(deferred.join_inputs(pairs.map(on_element(select, pairs))), complete)
