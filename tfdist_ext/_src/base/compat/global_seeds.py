"""Undoes what `keras.utils.set_random_seed` changes in TensorFlow and Keras."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from keras.src.backend.common import global_state
from tensorflow.python.eager import context as eager_context
from tensorflow.python.framework import random_seed

from tfdist_ext._src.base.compat import patches

_GetSeed = Callable[[int | None], tuple[int | None, int | None]]


@contextlib.contextmanager
def keeping_global_seeds() -> Iterator[None]:
    """Restores the global seeds and their generators at the end of a block that replaces them."""
    context = eager_context.context()
    seed, generator = context._seed, getattr(context, "_rng", None)
    of_keras = {
        name: global_state.get_global_attribute(name)
        for name in ("global_random_seed", "global_seed_generator")
    }
    try:
        yield
    finally:
        context._set_global_seed(seed)
        context._rng = generator or context._rng
        for name, value in of_keras.items():
            global_state.set_global_attribute(name, value)


def ignore_global_seed_in_seeded_operations(applies: Callable[[], bool]) -> None:
    """Gives operations with a seed of their own the numbers that they have without a global one, while it `applies`."""

    def ignoring(original: _GetSeed) -> _GetSeed:
        def get_seed(op_seed: int | None) -> tuple[int | None, int | None]:
            seeds = original(op_seed)
            return (random_seed.DEFAULT_GRAPH_SEED, seeds[1]) if op_seed is not None and applies() else seeds

        return get_seed

    patches.replace(random_seed, "get_seed", ignoring)
