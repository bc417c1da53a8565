"""Splits each global batch before it is preprocessed, so that a worker preprocesses only its own examples."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.data import augmentation, example_shards, graph_fingerprints, messages
from tfdist_ext._src.data.preprocessing import batch_maps, costs, deferral
from tfdist_ext._src.data.preprocessing.map_function import on_element
from tfdist_ext._src.step.inputs import batches, fingerprints
from tfdist_ext._src.step.inputs.shares import Shares

# Exchanging the shapes of a batch takes about as much CPU time as splitting and looking up this many sentences.
_EXAMPLES_PER_EXCHANGE = 32
_EVERYTHING = augmentation.Comparison()


def plan(
    dataset: tf.data.Dataset,
    group: task_comparison.Group | None,
    may_exchange: bool = True,
    is_legacy: bool = False,
) -> deferral.Deferred | None:
    """Returns the deferred pipeline if all workers can split it early, and logs what prevents that.

    Args:
        dataset: The pipeline.
        group: The workers. None for elastic workers, which neither compare their functions nor keep their examples.
        may_exchange: Whether the workers may exchange the shapes of their examples.
        is_legacy: See `deferral.Rules`.
    """
    deferred = deferral.defer(dataset, deferral.Rules(allows_unseeded=True, is_legacy=is_legacy))
    is_expensive = costs.is_expensive(dataset)
    may_pad = False
    if may_exchange and group is not None and not is_legacy and pads_to_longest(deferred):
        may_pad = _is_worth_an_exchange(deferred, len(group.task_names))
    obstacle = why_whole_batches(deferred, may_pad) if deferred.has_work else None
    if deferred.is_cached and group is None:
        obstacle = obstacle or "`cache()` needs every element. Move expensive `map` stages after it"
    own = _fingerprint(deferred) if deferred.has_work and obstacle is None else ""
    # The per-step digest covers raw data. It stands for the preprocessed data only if the functions are equal.
    if group is not None and not task_comparison.is_same(group, own, name="input/preprocessing"):
        own, obstacle = (
            "",
            "the workers have different paths or constants in `map`. Use the same on all workers",
        )
    if is_expensive and messages.is_leader(group):
        suggests_shards = group is not None and example_shards.may_help(dataset)
        deferral.report_obstacle(deferred.obstacle or obstacle, suggests_shards)
    return deferred if own else None


def pads_to_longest(deferred: deferral.Deferred) -> bool:
    """Returns whether the shape of a batch depends on examples that are not preprocessed yet."""
    if (
        deferred.join is None
        or not deferred.inputs
        or "Padded" not in compat.dataset_type_name(deferred.join)
    ):
        return False
    return not all(spec.shape[1:].is_fully_defined() for spec in tf.nest.flatten(deferred.join.element_spec))


def _is_worth_an_exchange(deferred: deferral.Deferred, num_workers: int) -> bool:
    kinds = [node.op for function in deferred.inputs[0].functions() for node in function.nodes]
    num_saved = compat.dataset_settings(deferred.join)["batch_size"] * (1 - 1 / num_workers)
    return costs.has_heavy(kinds) or (costs.has_expensive(kinds) and num_saved >= _EXAMPLES_PER_EXCHANGE)


def why_whole_batches(deferred: deferral.Deferred, may_pad: bool = False) -> str | None:
    """Returns why the pending work cannot run on a part of a batch, with the remedy, or None."""
    if deferred.join is None or not deferred.is_batched:
        return f"`map` reads elements that are already batches. Map single examples, or {deferral.OWN_INPUT}"
    if pads_to_longest(deferred) and not may_pad:
        return "`padded_batch` takes its shape from the longest example. Use a fixed shape or larger batches"
    for spec in tf.nest.flatten(deferred.join.element_spec):
        if not isinstance(spec, (tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec)):
            return "`batch` has a component that is not a tensor. Remove it"
        if isinstance(spec, tf.SparseTensorSpec) and not spec.shape[1:].is_fully_defined():
            return "a sparse `batch` takes its shape from the longest example. Use a fixed shape"
    if not all(map(batch_maps.is_per_example, deferred.maps)):
        return "a `map` after `batch` may combine examples. Move it before `batch` or into the model"
    return None


def _fingerprint(deferred: deferral.Deferred) -> str:
    tensors, parts = compat.source_strings(deferred.source), []
    for function in deferred.functions():
        tensors += [tensor for tensor in function.function.captured_inputs if tensor.dtype != tf.resource]
        parts += graph_fingerprints.of_nodes(function.nodes, with_seeds=True)
    return fingerprints.of_bytes("".join([*parts, *map(fingerprints.of_tensor, tensors)]).encode())


def local_pipeline(
    deferred: deferral.Deferred,
    raw: tf.data.Dataset,
    replica_ids: Sequence[int],
    shares: Shares | None,
    compared: augmentation.Comparison = _EVERYTHING,
) -> tf.data.Dataset:
    """Returns a dataset of the local replicas' batches, paired with all replicas' sizes and the digest.

    Args:
        deferred: The result of `plan`.
        raw: Its source, in the order that the workers agreed on.
        replica_ids: The replicas of this worker, in ascending order.
        shares: The division, or None if each element of `raw` is paired with its own `Shares.of_replicas`.
        compared: What the digest covers of an element of `raw`.
    """
    return complete(deferred, own_examples(deferred, raw, replica_ids, shares, compared), replica_ids, shares)


def own_examples(
    deferred: deferral.Deferred,
    raw: tf.data.Dataset,
    replica_ids: Sequence[int],
    shares: Shares | None,
    compared: augmentation.Comparison = _EVERYTHING,
    note: Callable[[Any], Any] = lambda element: (),
) -> tf.data.Dataset:
    """The first half of `local_pipeline`: batches of this worker's examples, with a context that ends in the sizes.

    The context also carries what `note` returns for the element of `raw`.
    """

    def select(given: Any) -> tuple[Any, Any]:
        element, division = given if shares is None else (given, shares)
        batch, draws = deferred.separate_draws(element)
        positions = tf.range(batches.num_rows(batch))
        parts, counts = batches.split_over_replicas(positions, replica_ids, division)
        own = tf.concat(parts, axis=0)
        # A worker without examples preprocesses the first one, which gives its empty batch the right shape.
        taken = tf.pad(own, [[0, tf.maximum(1 - tf.size(own), 0)]])
        leaves = tf.nest.flatten(compared.select(element))
        hashes = [tf.fingerprint(tf.reshape(leaf, [1, -1])) for leaf in leaves]
        summary = tf.concat([counts, [batches.digest(hashes)]], axis=0)
        return _gather(batch, taken), (draws, own, note(given), summary)

    return deferred.join_inputs(raw.map(on_element(select, raw)))


def complete(
    deferred: deferral.Deferred,
    pairs: tf.data.Dataset,
    replica_ids: Sequence[int],
    shares: Shares | None,
    with_note: Callable[[Any, Any], Any] = lambda parts, note: parts,
) -> tf.data.Dataset:
    """The second half of `local_pipeline`: applies the functions of whole batches, and splits among the replicas.

    An element has the result of `with_note` in place of the replicas' batches.
    """
    size = batches.static_num_rows(deferred.separate_draws(deferred.source.element_spec)[0])
    own_size = None
    if size is not None and shares is not None and all(rows := shares.rows(size)):
        own_size = sum(rows[index] for index in replica_ids)

    def split(pair: tuple[Any, Any]) -> tuple[Any, tf.Tensor]:
        batch, (draws, own, note, summary) = pair
        if any(map(batch_maps.needs_full_size, deferred.maps)):
            # Copies of a local example stand in for those of other workers.
            slots = tf.scatter_nd(own[:, None], tf.range(tf.size(own)), [tf.reduce_sum(summary[:-1])])
            batch = _gather(deferred.apply_maps(_gather(batch, slots), draws), own)
        else:
            batch = batches.slice_rows(deferred.apply_maps(batch, draws), 0, tf.size(own, tf.int64))
        num_local = len(replica_ids)
        parts, _ = batches.split_over_replicas(batch, range(num_local), Shares.even(num_local), own_size)
        return with_note(parts, note), summary

    return deferred.map(pairs, split)


def _gather(batch: Any, positions: tf.Tensor) -> Any:
    return tf.nest.map_structure(lambda leaf: tf.gather(leaf, positions), batch)
