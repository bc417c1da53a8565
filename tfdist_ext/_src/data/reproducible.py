"""Copies a pipeline such that it yields the same order in every process."""

from __future__ import annotations

import itertools

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.data import dataset_graphs

_SELECT_BY_POSITION = ("_ShardDataset", "_SkipDataset", "_TakeDataset", "_ZipDataset")


def takes_seed(pipeline: tf.data.Dataset) -> bool:
    """Returns whether the passes over a pipeline differ, and only because of unseeded shuffles."""
    stages = list(compat.dataset_nodes(pipeline, compat.reader_inputs))
    varying = [one for one in stages if compat.differs_by_pass(one) or compat.captures_datasets(one)]
    graphs = (function.graph for one in stages for function in compat.dataset_functions(one))
    nodes = (node for graph in graphs for op in graph.get_operations() for node in compat.nested_nodes(op))
    return (
        bool(varying)
        and all(
            _is_shuffle(one) and not any(map(compat.dataset_settings(one).get, ("seed", "seed2")))
            for one in varying
        )
        and not any(map(compat.is_unseeded_random, nodes))
    )


def copy_of(pipeline: tf.data.Dataset, seed: int | None) -> tf.data.Dataset:
    """Returns a copy whose parallel stages keep the order; or the pipeline, if it needs none or cannot be copied.

    Args:
        pipeline: The pipeline. The copy shares its variables, tables and unaffected stages.
        seed: For a pipeline that `takes_seed`. The copy then has its own sequence of orders. With None, it continues
            that of the pipeline, and all copies share their caches.
    """
    seeds, is_default_ordered = itertools.count(seed or 0), pipeline.options().deterministic is not False
    copies: dict[int, tf.data.Dataset] = {}
    fixed: set[int] = set()

    def visit(given: tf.data.Dataset) -> tf.data.Dataset:
        stage = given if (position := position_of(given)) is None else position.plain
        if id(stage) in copies:
            return copies[id(stage)]
        inputs = list(map(visit, before := compat.reader_inputs(stage)))
        own_seed = next(seeds) if seed is not None and compat.differs_by_pass(stage) else None
        if inputs == before and own_seed is None and not compat.is_unordered(stage, is_default_ordered):
            return given
        name, reads_fixed = compat.dataset_type_name(stage), not fixed.isdisjoint(map(id, inputs))
        if reads_fixed and name in _SELECT_BY_POSITION:
            # The validation data may be the other part of the original cache, which has another order.
            raise NotImplementedError(name)

        def create() -> tf.data.Dataset:
            return compat.ordered_stage(stage, inputs, own_seed)

        key = "ordered", *map(id, inputs)
        made = copies[id(stage)] = dataset_graphs.remembered(stage, key, create) if seed is None else create()
        if reads_fixed or name == "CacheDataset":
            fixed.add(id(made))
        return made

    try:
        return visit(pipeline)
    except (NotImplementedError, tf.errors.OpError, ValueError):
        return pipeline


def _is_shuffle(stage: tf.data.Dataset) -> bool:
    return compat.dataset_type_name(stage) == "_ShuffleDataset"
