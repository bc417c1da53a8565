"""Restores a `tf.train.Checkpoint` into a training state, completely or not at all."""

from __future__ import annotations

from collections.abc import Iterator

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors, events
from tfdist_ext._src.base.compat import GraphEdges
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.stock import files, graphs
from tfdist_ext._src.checkpoint.stock.counters import EPOCH_NAMES, STEP_NAMES
from tfdist_ext._src.checkpoint.tensors import matching, names, object_graph
from tfdist_ext._src.checkpoint.workers.participants import Participants

# Lookup layers need these only during `adapt`.
_ADAPT_STATE = ("*/token_counts", "*/token_document_counts", "*/num_documents")


def restore(
    state: TrainingState, workers: Participants, directory: Directory
) -> tuple[int, str, tuple[str, ...], dict[str, int]] | None:
    """Restores the variables of the latest checkpoint of a `tf.train.CheckpointManager`. Runs on every worker.

    Returns:
        Its step, its path, notes on what it lacks, and its counters by keyword; None if there is no such checkpoint.

    Raises:
        CheckpointCorruptError: It is damaged.
        CheckpointMismatchError: Its objects do not match the state.
    """
    with files.opened(workers, directory) as bundle:
        if bundle is None:
            return None
        state.build_as_saved(bundle.prefix, {})
        plan = _Plan(state, bundle)
        files.together(workers, plan.require_match)
        files.together(workers, lambda: state.variables().assign(bundle.prefix, plan.sources))
        step, notes = plan.step() or 0, tuple(plan.notes())
    logging.warning(
        "Restored step %d from the `tf.train.Checkpoint` %s, but: %s. Its files are never changed, so "
        "`tf.train.latest_checkpoint` keeps returning it until you delete the file `checkpoint` after the next save.",
        step, bundle.path, "; ".join(notes),
    )  # fmt: skip
    events.emit("checkpoint_restored", step=step, path=bundle.path)
    return step, bundle.path, notes, plan.counters


class _Plan:
    """How a checkpoint fits a state. `sources` has the saved key for each key of the state that has one."""

    def __init__(self, state: TrainingState, bundle: files.Bundle):
        self._state, self._path, self._variables = state, bundle.path, state.variables()
        self._reader = tf.train.load_checkpoint(bundle.prefix)
        self._stored, self._own = self._variables.beside(bundle.prefix, {})[0], self._variables.described
        self._saved, self._here = graphs.Graph(self._stored.graph), graphs.Graph(self._own.graph)
        self._problems: list[str] = []
        self.counters = dict(self._counters())
        self._lacks = [
            "the input position",
            *["the epoch"] * self.counters.keys().isdisjoint(EPOCH_NAMES),
            "random state",
            "the state of metrics and callbacks",
        ]
        self._pairs = self._paired()
        found = graphs.values(self._saved, self._here, self._pairs)
        self.sources = dict(found)
        self._problems += [*self._differences(), *graphs.conflicts(self._saved, self._own, found)]

    def _paired(self) -> list[graphs.Pair]:
        """Pairs objects by keyword. The only model and the only remaining optimizer may have any keyword."""
        saved, here = self._saved, self._here
        old, new = saved.edges[0], here.edges[0]
        keywords = [name for name in self._state.variable_objects() if name in old and name in new]
        starts = [(old[name], new[name]) for name in keywords]
        if "model" in new:
            candidates = graphs.model_candidates(saved, here, keywords)
            if len(set(candidates.values())) > 1:
                self._problems.append(f"each of {sorted(candidates)} could be the model")
            starts += [(node, new["model"]) for node in list(candidates.values())[:1]]
        pairs = graphs.walk(saved, here, starts)
        theirs = _unpaired_optimizers(saved, {node for node, _ in pairs})
        ours = _unpaired_optimizers(here, {node for _, node in pairs})
        if len(theirs) == len(ours) == 1:
            return graphs.walk(saved, here, [*starts, (theirs[0], ours[0])])
        if theirs and ours:
            self._problems.append("the optimizers have other keywords, so they cannot be told apart")
        elif ours:
            self._lacks.insert(0, "the state of the optimizer")
        return pairs

    def _differences(self) -> Iterator[str]:
        saved, own = self._saved, self._own
        for key, source in self.sources.items():
            if change := matching.spec_change(self._stored.specs.get(source), own.specs.get(key)):
                yield f"{own.text(key) or object_graph.short(key)}: {change}"
        for view in self._variables.by_table.views.values():
            if view.key in self.sources:
                yield (
                    f"it does not record the tables of `{view.stack.layer}`. If they are unchanged, load it with "
                    "`tf.train.Checkpoint.restore`, and save to a new directory"
                )
        paired = {node for node, _ in self._pairs}
        # A model that is the root also has the other keywords, such as `step`, as children.
        beside = {node for node in saved.edges[0].values() if node in saved.keys} - paired
        unused = saved.below(paired, beside | (saved.optimizers - paired)) - set(self.sources.values())
        missing = self._here.names.keys() - self.sources.keys() - self._never_saved()
        allowed = []
        for side, keys, name_of in (("program", missing, own.text), ("checkpoint", unused, saved.names.get)):
            for key in sorted(keys):
                short = object_graph.short(key)
                name = name_of(key) or short
                if any(object_graph.matches(one, self._state.allow_missing) for one in (short, name)):
                    allowed += [name] if side == "program" else []
                elif not object_graph.matches(short, _ADAPT_STATE):
                    yield f"only in the {side}: {short} ({name})"
        self._lacks += [names.listing(allowed)] if allowed else []
        if not self.sources:
            yield "they have no value in common"

    def _never_saved(self) -> set[str]:
        """Returns the keys of the state that a stock checkpoint is expected to lack."""
        here, own = self._here, self._own
        untracked = keras.Metric | keras.random.SeedGenerator
        objects = [name for name, one in self._state.variable_objects().items() if isinstance(one, untracked)]
        keys = here.below(
            node for name, node in here.edges[0].items() if name in ("metrics", "random", *objects)
        )
        keys |= {
            key for key, name in own.names.items() if name[0] == names.METRICS or name[-1] == names.SEED_STATE
        }
        # An optimizer that was saved before it was built has no slots.
        built = {
            new
            for old, new in self._pairs
            if old in self._saved.optimizers and self._saved.items(old, GraphEdges.TRAINED_VARIABLES)
        }
        for node in here.optimizers - built:
            keys.update(here.items(node, GraphEdges.OPTIMIZER_VARIABLES).values())
        return keys

    def require_match(self) -> None:
        """Raises `CheckpointMismatchError` unless everything can be restored."""
        if not (problems := list(dict.fromkeys(self._problems))):
            return
        if problems[20:]:
            problems[20:] = [f"and {len(problems) - 20} more"]
        keywords = [name for name, _ in self._keywords()]
        advice = (
            f"It holds {keywords}. Build these as they were saved, and pass further models, optimizers and variables "
            "to `TrainingState` under the same keywords. TensorFlow does not save the layers in a list or dictionary "
            "of a Keras 3 model, except the weights that a saved optimizer trains; `allow_missing=[...]` skips "
            "such values."
        )
        if any("layer_with_weights-" in key for key in self._saved.names):
            advice = "Keras 2 wrote it, whose objects differ from those of Keras 3."
        raise errors.CheckpointMismatchError(
            f"The `tf.train.Checkpoint` {self._path} does not match the program, so nothing was restored:\n"
            + "".join(f"  {line}\n" for line in problems)
            + f"{advice} To load only what matches, call `warm_start` and save to a new directory."
        )

    def _keywords(self) -> Iterator[tuple[str, set[str]]]:
        for name, node in self._saved.edges[0].items():
            if name not in (GraphEdges.SAVE_COUNTER, GraphEdges.ROOT) and (keys := self._saved.below([node])):
                yield name, keys

    def step(self) -> int | None:
        """Returns the steps that the optimizers agree on, or else a saved `step` or `global_step`."""
        saved = self._saved
        paired = saved.optimizers & {node for node, _ in self._pairs} or saved.optimizers
        counts = {
            # A loss scale optimizer may leave the counting to the one that it wraps.
            max(self._count(one) for one in {node, *saved.edges[node].values()} & saved.optimizers)
            for node in _unpaired_optimizers(saved, saved.optimizers - paired)
        }
        for name in () if len(counts) == 1 else STEP_NAMES:
            if name in self.counters:
                return self.counters[name]
        return min(counts - {0}, default=0) if counts else None

    def _counters(self) -> Iterator[tuple[str, int]]:
        for name in (*EPOCH_NAMES, *STEP_NAMES):
            key = self._saved.keys.get(self._saved.edges[0].get(name, -1), "")
            dtype, shape = self._stored.specs.get(key) or ("", None)
            if shape == () and dtype.startswith(("int", "uint", "float")):
                if (value := float(self._reader.get_tensor(key))).is_integer():
                    yield name, max(0, int(value))

    def _count(self, optimizer: int) -> int:
        return int(self._reader.get_tensor(self._saved.items(optimizer, GraphEdges.OPTIMIZER_VARIABLES)["0"]))

    def notes(self) -> Iterator[str]:
        """Yields what the checkpoint lacks, and what of it is not used."""
        lacks = self._lacks + ["the step"] * (self.step() is None)
        yield f"it lacks {', '.join(lacks)}"
        if self._variables.vocabulary_layers:
            yield "it has no vocabularies or boundaries, so create these layers as before"
        used = set(self.sources.values())
        if unused := [name for name, keys in self._keywords() if not keys & used]:
            yield f"its objects {unused} are not part of the training state, and were not restored"


def _unpaired_optimizers(graph: graphs.Graph, paired: set[int]) -> list[int]:
    """Returns the other optimizers, without those that are wrapped."""
    wrapped = {child for node in graph.optimizers for child in graph.edges[node].values()}
    return sorted(graph.optimizers - wrapped - paired)
