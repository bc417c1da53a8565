"""Makes Keras shuffle NumPy and PyDataset input in the same order on all workers."""

from __future__ import annotations

import contextlib
import json
import secrets
from collections.abc import Callable, Iterator

import numpy as np

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras.hooks import hooks_of_running_loop

# Of all threads: some shuffles run in those of the input.
_seed_sources: list[Callable[[], np.random.SeedSequence]] = []


@contextlib.contextmanager
def seeding_shuffles(next_seed: Callable[[], np.random.SeedSequence]) -> Iterator[None]:
    """Derives the orders from a sequence of seeds that all workers share, instead of asking the chief."""
    _seed_sources.append(next_seed)
    try:
        yield
    finally:
        _seed_sources.remove(next_seed)


def install() -> None:
    """Makes Keras' own shuffles (NumPy and PyDataset input) follow the chief where several workers train."""
    compat.replace_keras_shuffles(shuffled_as_on_chief, agreed_permutation_seed)


def _group_of_running_model():
    """Returns the process group of the model that Keras works on, or None where that is of one process."""
    hooks = hooks_of_running_loop()
    return None if hooks is None else hooks.process_group


def shuffled_as_on_chief(indices: list, shuffle) -> None:
    """Shuffles a list in place as the chief does.

    Args:
        indices: List to shuffle; every worker has the same.
        shuffle: The shuffle of the standard library; called on every worker, so that its generator moves on.
    """
    if _seed_sources and compat.global_seed() is None:
        np.random.default_rng(_seed_sources[-1]()).shuffle(indices)
        return
    shuffle(indices)
    group = _group_of_running_model()
    if group is None:
        return
    payload = json.dumps(indices).encode() if group.rank == 0 else b""
    indices[:] = json.loads(group.all_gather_bytes(payload, name="input/shuffle", stream="input/shuffle")[0])


def agreed_permutation_seed():
    """Returns a fresh seed pair that the chief drew, or None where one process trains."""
    if _seed_sources:
        next_seed = _seed_sources[-1]
        return lambda: next_seed().generate_state(2).astype(np.int64)
    group = _group_of_running_model()
    if group is None:
        return None

    def draw():
        own = np.random.SeedSequence(secrets.randbits(128)).generate_state(2).astype(np.int64)
        return group.broadcast(own, name="input/permutation", stream="input/permutation")

    return draw
