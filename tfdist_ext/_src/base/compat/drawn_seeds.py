"""Recognizes and replaces the seeds that TensorFlow draws for shuffles without a `seed` when a global seed is set."""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base.compat.dataset_copies import ordered_stage
from tfdist_ext._src.base.compat.dataset_sources import reader_inputs
from tfdist_ext._src.base.compat.datasets import dataset_type_name

# An explicit seed is among so many draws with a probability of 5e-5.
_MAX_DRAWS = 100_000


def shuffle_seeds(stage: Any) -> tuple[int, int] | None:
    """Returns the global seed and the operation seed of a shuffle, or None for another stage."""
    return (int(stage._seed), int(stage._seed2)) if dataset_type_name(stage) == "_ShuffleDataset" else None


def is_drawn_seed(global_seed: int, operation_seed: int) -> bool:
    """Returns whether an operation seed is from the sequence of `Context._internal_operation_seed`."""
    generator = random.Random(global_seed)
    return any(generator.randint(0, 2**31 - 1) == operation_seed for _ in range(_MAX_DRAWS))


def reseed_shuffles(pipelines: Iterable[tf.data.Dataset], seeds: Mapping[tf.data.Dataset, int]) -> None:
    """Changes the operation seeds of shuffles in place. These and all later shuffles return to their first pass.

    Raises:
        NotImplementedError: A stage cannot be created again. Nothing has changed.
    """
    twins: dict[Any, Any] = {}

    def visit(stage: Any) -> Any:
        if stage in twins:
            return twins[stage]
        inputs = list(map(visit, before := reader_inputs(stage)))
        # A shallow copy of a stage, such as the dataset of a training state, has the same tensor.
        same = (twin for one, twin in twins.items() if one._variant_tensor is stage._variant_tensor)
        seed = next((seeds[one] for one in seeds if one._variant_tensor is stage._variant_tensor), None)
        if inputs == before and seed is None:
            return stage
        if (twin := next(same, None)) is None and (own := shuffle_seeds(stage)):
            seed = own[1] if seed is None else seed
            twin = inputs[0].shuffle(stage._buffer_size, seed, stage._reshuffle_each_iteration)
            if shuffle_seeds(twin) != (own[0], seed):
                raise NotImplementedError("The global seed has changed.")
        twins[stage] = ordered_stage(stage, inputs) if twin is None else twin
        return twins[stage]

    for pipeline in pipelines:
        visit(pipeline)
    for stage, twin in twins.items():
        stage._variant_tensor_attr = twin._variant_tensor
        vars(stage).pop("tfdist_copies", None)
        if shuffle_seeds(twin):
            stage._seed2 = twin._seed2
