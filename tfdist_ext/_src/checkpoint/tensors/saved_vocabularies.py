"""Pairs the vocabularies and bucket boundaries of a checkpoint with the layers of a program, and loads them."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.format.bundle import read_tensors
from tfdist_ext._src.checkpoint.format.increments import chain_of
from tfdist_ext._src.checkpoint.tensors import contents, names, vocabularies
from tfdist_ext._src.checkpoint.tensors.names import Name
from tfdist_ext._src.checkpoint.tensors.naming import NamedLayer

BUNDLE = "vocabularies"


@dataclasses.dataclass(frozen=True)
class Saved:
    """A layer of a checkpoint that maps features to IDs. Up to 0.4.0, only its name and fingerprint were stored.

    Attributes:
        folder: The checkpoint.
        name: Its path in the training state.
        fingerprint: See `vocabularies.fingerprint`.
        layer: Its Keras name, or that of its `TextVectorization`.
        inputs: See `vocabularies.input_names`.
        keys: See `vocabularies.keys_of`.
    """

    folder: str
    name: Name
    fingerprint: list[int]
    layer: str = ""
    inputs: list[str] | None = None
    keys: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def read(self) -> dict[str, np.ndarray]:
        """Returns the parts of its state, from the newest link of the chain that has vocabularies."""
        links = chain_of(os.path.join(self.folder, BUNDLE))
        prefix = next((one for one in links if os.path.exists(f"{one}.index")), links[0])
        values = read_tensors(prefix, self.keys.values())
        return {part: values[key] for part, key in self.keys.items()}


@dataclasses.dataclass(frozen=True)
class Difference:
    """A layer of the program that is not known to compute what it did in the checkpoint.

    Attributes:
        layer: The layer.
        source: The layer that the program calls: this one, or its `TextVectorization`.
        is_recorded: Whether the checkpoint has a layer with its name.
        saved: The state to load, or None if it is not stored or the layer cannot be identified.
    """

    layer: keras.Layer
    source: keras.Layer
    is_recorded: bool
    saved: Saved | None

    def load(self, undo: contextlib.ExitStack) -> None:
        """Gives the layer its saved state, and adds the reversal to `undo`.

        Raises:
            CheckpointMismatchError: The arguments of the layer do not fit the vocabulary.
        """
        assert self.saved is not None
        state = self.saved.read()
        if compat.accepts_adapted_state(self.layer, **state):
            undo.callback(compat.set_adapted_state(self.layer, **state))
        if vocabularies.fingerprint(self.layer) != self.saved.fingerprint:
            raise errors.CheckpointMismatchError(
                f"The vocabulary in {self.saved.folder} does not fit layer `{self.source.name}`. Create the layer with "
                "the class, `max_tokens`, `mask_token`, `num_oov_indices` and `output_mode` that it had in training."
            )


def listed(folder: str, paths: Mapping[str, str], rename: Callable[[Name], Name] = tuple) -> list[Saved]:
    """Returns the layers of a checkpoint that was saved with the given `VariableList.paths()`."""
    found = json.loads(paths.get(contents.VOCABULARIES, "[]"))
    stored = json.loads(paths.get(contents.STORED_VOCABULARIES, "[]")) or [{}] * len(found)
    return [
        Saved(folder, rename(tuple(name)), fingerprint, **more)
        for (name, fingerprint), more in zip(found, stored, strict=True)
    ]


def differences(layers: Sequence[NamedLayer], saved: Sequence[Saved]) -> list[Difference]:
    """Compares layers by name. Those that share a generated name are identified by their inputs, and then by order."""
    groups = collections.defaultdict(list)
    for one in layers:
        if isinstance(one.layer, vocabularies.LAYERS):
            source = vocabularies.source_of(one.layer, layers)
            groups[names.identity(one.name), tuple(vocabularies.input_names(source))].append(
                (one.layer, source)
            )
    found = []
    for (identity, inputs), group in groups.items():
        named = _with_name(identity, saved)
        is_unique = len(named) == 1 and not any(map(names.is_generated, identity))
        same = [one for one in named if is_unique or one.inputs == list(inputs)]
        is_paired = len(same) == len(group)
        is_kept = [any(_is_kept(layer, one) for one in same or named) for layer, _ in group]
        for number, (layer, source) in enumerate([] if all(is_kept) else group):
            if not (_is_kept(layer, same[number]) if is_paired else is_kept[number]):
                stored = same[number] if is_paired and same[number].keys else None
                found.append(Difference(layer, source, bool(named), stored))
    return found


def unverified(found: Sequence[Difference], saved: Sequence[Saved]) -> list[Difference]:
    """Returns the layers whose state depends on `adapt`, and which a checkpoint has under no name."""
    return [
        one
        for one in found
        if not one.is_recorded and isinstance(one.layer, vocabularies.ADAPTABLE)
        if not compat.has_given_state(one.layer) and not any(_is_kept(one.layer, old) for old in saved)
    ]


@contextlib.contextmanager
def loading(
    found: Sequence[Difference], model: keras.Model | None, strategy: tf.distribute.Strategy
) -> Iterator[None]:
    """Gives layers their saved states, which they keep unless the block raises."""
    with contextlib.ExitStack() as undo:
        for one in found:
            with strategy.scope():
                one.load(undo)
        yield
        undo.pop_all()
    if found and model is not None:
        compat.trace_again(model)


def listing(found: Sequence[Difference]) -> str:
    """Returns the names of layers for a message."""
    return names.listing(f"`{one.source.name}`" for one in found)


def _with_name(identity: Name, saved: Sequence[Saved]) -> list[Saved]:
    """Falls back to the ends of the names, because either model may be nested in the other."""
    pairs = [(names.identity(one.name), one) for one in saved]
    return [one for other, one in pairs if other == identity] or [
        one for other, one in pairs if other[-len(identity) :] == identity[-len(other) :]
    ]


def _is_kept(layer: keras.Layer, saved: Saved) -> bool:
    weights = saved.keys.get(vocabularies.IDF_WEIGHTS)
    has_weights = weights in (None, vocabularies.keys_of(layer).get(vocabularies.IDF_WEIGHTS))
    return has_weights and vocabularies.keeps_ids(layer, saved.fingerprint)
