"""Decides which saved values a warm start loads into which variables."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping, Sequence

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.compat import GraphEdges
from tfdist_ext._src.checkpoint.tensors import matching, names, object_graph
from tfdist_ext._src.checkpoint.tensors.adapters import Adapter, adapters_of
from tfdist_ext._src.checkpoint.tensors.contents import Contents, Spec
from tfdist_ext._src.checkpoint.tensors.names import Name
from tfdist_ext._src.checkpoint.tensors.slots import OptimizerKeys
from tfdist_ext._src.checkpoint.warm import nesting, renaming, table_layers
from tfdist_ext._src.checkpoint.warm.report import WarmStartReport
from tfdist_ext._src.sharding.dynamic.table import MAP_NAMES

_AVERAGE, _ACCUMULATOR = "average", "gradient_accumulator"


class Plan:
    """The decisions of one warm start.

    Args:
        saved: The checkpoint.
        here: The model.
        rename: New names by name in the checkpoint.
        ignored: The layers, on either side, whose state always comes from the program.

    Attributes:
        sources: The saved key to load into each key of the model.
        merges: The saved LoRA adapter to add to some of them.
        warnings: See `WarmStartReport`.

    Raises:
        CheckpointMismatchError: `rename` has an unknown name.
    """

    def __init__(self, saved: Contents, here: Contents, rename: Mapping[str, str], ignored: Collection[Name]):
        self._saved, self._here = saved, here
        self._stored, self._own = _weights(saved, ignored), _weights(here, ignored)
        if rename:
            renaming.require_known(rename, [*self._stored.values(), *ignored], "checkpoint")
            renaming.require_known(rename.values(), [*self._own.values(), *ignored], "model")
        self._rename = rename
        self._initialized: dict[str, str] = {}
        self._resized: dict[str, tuple[int, int]] = {}
        self.sources: dict[str, str] = {}
        self.merges: dict[str, Adapter] = {}
        self.warnings: list[str] = []

    def add_weights(self, exclude: Sequence[str], withheld: Mapping[str, str]) -> None:
        """Matches the model's variables by name.

        Args:
            exclude: Patterns of the names that keep their values.
            withheld: Further keys that keep their values, with the reason.

        Raises:
            CheckpointMismatchError: A pattern matches no variable, or nothing can be loaded.
        """
        texts = {key: names.text(name) for key, name in self._own.items()}
        for pattern in exclude:
            if not (excluded := [key for key in texts if object_graph.matches(texts[key], [pattern])]):
                raise errors.CheckpointMismatchError(
                    f"Pattern {pattern!r} of argument `exclude` matches no variable. The model has: "
                    f"{names.listing(texts.values())}."
                )
            withheld = {**withheld, **dict.fromkeys(excluded, "excluded")}
        stored, own = self._renamed()
        tables, warnings = table_layers.paired(
            dataclasses.replace(self._saved, names=stored), dataclasses.replace(self._here, names=own)
        )
        self.warnings += warnings
        for key, source in tables.items():
            if key in withheld:
                self._initialized[key] = withheld[key]
            else:
                self._add(key, source, may_resize=self._may_resize(key, own[key]))
            del stored[source], own[key]
        if "" not in {*self._rename, *self._rename.values()}:
            sides = nesting.Side(stored, self._saved.specs), nesting.Side(own, self._here.specs)
            stored, own, note = nesting.aligned(*sides)
            self.warnings += [note] if note else []
        named = matching.by_name(
            dataclasses.replace(self._saved, names=stored),
            dataclasses.replace(self._here, names=own),
            matching.by_table(
                self._saved, self._here, object_graph.matched(self._saved.graph, self._here.graph)
            ),
        )
        saved_groups, unsure, in_order = names.groups(stored), set(named.unsure), []
        for key, name in own.items():
            candidates = saved_groups.get(names.identity(name), [])
            if key in withheld:
                self._initialized[key] = withheld[key]
            elif not candidates:
                self._initialized[key] = "not in the checkpoint"
            elif key not in named.sources or key in unsure:
                self._initialized[key] = "no unique name; pass `rename`"
            elif self._add(key, named.sources[key], may_resize=self._may_resize(key, name)):
                if candidates[1:] or any(map(names.is_generated, name[-2:])):
                    old = self._stored[self.sources[key]]
                    in_order.append(f"`{names.text(name[:-1] or name)}` from `{names.text(old[:-1] or old)}`")
        self._keep_maps_whole()
        optimizers = {key for one in self._here.optimizers for key in one.variables}
        for key, spec in self._here.specs.items():
            if spec is not None and key not in self._here.names and key not in optimizers:
                self._initialized[key] = "earlier releases did not save its name"
        if in_order:
            self.warnings.append(
                f"Layers without a unique name were matched by class and order: {names.listing(in_order)}. If that "
                "is wrong, pass `rename` or `exclude`."
            )
        if not self.sources:
            reasons = (f"{self._text(key)} ({reason})" for key, reason in self._initialized.items())
            raise errors.CheckpointMismatchError(
                f"No variable of the model can be loaded: {names.listing(reasons)}. The checkpoint has: "
                f"{names.listing(map(names.text, self._stored.values()))}. Check the directory, or pass "
                "`rename={name in the checkpoint: name in the model}`."
                + "".join(f" {text}" for text in self.warnings)
            )

    def add_adapters(self, own_paths: Mapping[str, str]) -> None:
        """Merges each saved LoRA adapter into its weight, unless the model has one like it or excludes it.

        Args:
            own_paths: The `VariableList.paths()` of the model.
        """
        saved, here = adapters_of(self._stored, self._saved.paths), adapters_of(self._own, own_paths)
        key_of = {source: key for key, source in self.sources.items()}
        merged, assumed, lost = [], [], []
        for source, adapter in saved.items():
            key, layer = key_of.get(source), f"`{names.text(self._stored[source][:-1])}`"
            own = None if key is None else here.get(key)
            factors = () if own is None else own[:2]
            is_loaded = adapter.first in key_of and adapter.second in key_of
            if is_loaded and (own is None or adapter.scale in (None, own.scale)):
                continue
            if key is None or any(self._initialized.get(one) == "excluded" for one in factors):
                continue
            if not _is_castable(("float", ()), self._saved.specs[source] or ("", ())):
                lost.append(layer)
                continue
            for factor in factors:
                self._withdraw(factor, f"the saved adapter is merged into `{self._text(key)}`")
            self.merges[key] = adapter
            merged.append(layer)
            assumed += [layer] if adapter.scale is None else []
        for layers, text in (
            (merged, "The LoRA adapters of {} were merged into their weights."),
            (assumed, "The checkpoint does not record `lora_alpha` for {}, so it was taken to equal the rank. If it "
                "differs, call `enable_lora` with the saved arguments before `warm_start`."),
            (lost, "The LoRA fine-tuning of {} is lost, because it cannot be merged into quantized weights. To keep "
                "it, call `enable_lora` with the saved arguments before `warm_start`."),
        ):  # fmt: skip
            self.warnings += [text.format(names.listing(layers))] if layers else []

    def _may_resize(self, key: str, name: Name) -> bool:
        spec = self._here.specs.get(key)
        return key in self._here.resizable or (spec is not None and names.is_table(name, spec[1]))

    def _keep_maps_whole(self) -> None:
        """Loads the rows of a dynamic table only with their IDs, and the IDs only with their rows."""
        dynamic = {name[:-1] for name in self._stored.values() if name[-1] == f"{MAP_NAMES[0]}_totals"}
        for key, source in list(self.sources.items()):
            name = self._stored[source]
            if name[:-1] in dynamic and name[-1] == "embeddings" and key not in self._here.resizable:
                self._withdraw(key, "the saved rows are those of a `DynamicEmbedding`")
        for keys in (one.weights for one in self._here.maps):
            if missing := [key for key in keys if key not in self.sources]:
                for key in (key for key in keys if key not in missing):
                    self._withdraw(key, f"`{self._text(missing[0])}` is not loaded")

    def _withdraw(self, key: str, reason: str) -> None:
        self.sources.pop(key, None)
        self._resized.pop(key, None)
        self._initialized[key] = reason

    def _renamed(self) -> tuple[dict[str, Name], dict[str, Name]]:
        stored = {key: renaming.renamed(name, self._rename) for key, name in self._stored.items()}
        parent = tuple(filter(None, self._rename.get("", "").split("/")))
        stored = {key: parent + name if name == self._stored[key] else name for key, name in stored.items()}
        # A renamed value replaces one that was saved under its new name.
        claimed = {names.identity(name) for key, name in stored.items() if name != self._stored[key]}
        stored = {
            key: name
            for key, name in stored.items()
            if name != self._stored[key] or names.identity(name) not in claimed
        }
        targets = {name: name for name in self._rename.values()}
        return stored, {key: renaming.renamed(name, targets) for key, name in self._own.items()}

    def _add(self, key: str, source: str, *, may_resize: bool) -> bool:
        if change := matching.id_change(self._saved, source, self._here, key):
            self._initialized[key] = change
            return False
        old, new = self._saved.specs.get(source), self._here.specs.get(key)
        if old is not None and new is not None:
            is_resized = (
                may_resize and len(old[1]) == len(new[1]) and old[1] != new[1] and old[1][1:] == new[1][1:]
            )
            if not (_is_castable(old, new) and (is_resized or old[1] == new[1])):
                self._initialized[key] = str(matching.spec_change(old, new))
                return False
            if is_resized:
                self._resized[key] = old[1][0], new[1][0]
        self.sources[key] = source
        return True

    def add_slots(self, keys: Collection[str], has_schedule: bool) -> None:
        """Adds the slots of the loaded variables, and the optimizers' counters.

        Args:
            keys: The variables of the model's optimizer, including those that it wraps.
            has_schedule: Whether the learning rate is a function of `iterations`.

        Raises:
            CheckpointMismatchError: The checkpoint has the slots of another kind of optimizer.
        """
        places = object_graph.matched(self._saved.graph, self._here.graph)
        counters: dict[str, str] = {}
        obstacle = "the learning rate schedule restarts" if has_schedule else None
        for own in (one for one in self._here.optimizers if one.variables[0] in keys):
            if (stored := self._partner(own, places)) is None:
                continue
            for (variable, kind), key in own.slots.items():
                # Accumulated gradients belong to the old model's unfinished update.
                if kind != _ACCUMULATOR and variable in self.sources:
                    if (source := stored.slots.get((self.sources[variable], kind))) is None:
                        self._initialized[key] = "not in the checkpoint"
                    else:
                        self._add(key, source, may_resize=variable in self._resized)
                # Keras initializes an average from its variable only in the first iteration.
                if kind == _AVERAGE and (key not in self.sources or key in self._resized):
                    obstacle = "the moving averages are reinitialized"
            shared = own.attributes.keys() & stored.attributes.keys() - {GraphEdges.LEARNING_RATE}
            counters |= {own.attributes[name]: stored.attributes[name] for name in sorted(shared)}
        if obstacle is not None:
            self.warnings.append(f"`optimizer.iterations` was not loaded, so that {obstacle}.")
        for key, source in counters.items() if obstacle is None else ():
            self._add(key, source, may_resize=False)

    def _partner(self, own: OptimizerKeys, places: Mapping[str, str]) -> OptimizerKeys | None:
        """Returns the saved optimizer that has trained the same variables, or else is in the same place."""
        if not (kinds := _kinds(own)):
            placed = (
                one for one in self._saved.optimizers if one.variables[0] == places.get(own.variables[0])
            )
            return next((one for one in placed if one.attributes.keys() == own.attributes.keys()), None)
        wanted = {self.sources.get(variable) for variable, _ in own.slots}
        counts = [
            (sum(variable in wanted for variable, _ in one.slots), one) for one in self._saved.optimizers
        ]
        count, stored = max(counts, key=lambda pair: pair[0], default=(0, None))
        if stored is not None and count and _kinds(stored) == kinds:
            return stored
        if count or not any(one.slots for one in self._saved.optimizers):
            found = sorted(_kinds(stored)) if stored else []
            raise errors.CheckpointMismatchError(
                f"The optimizer has the slots {sorted(kinds)}, but the checkpoint has {found}. Compile the model "
                "with the kind of optimizer that was saved, or pass `slots=False`."
            )
        self.warnings.append("The checkpoint has no slots for the variables that the optimizer trains.")
        return None

    def _text(self, key: str) -> str:
        return self._here.text(key) or self._here.paths.get(key) or object_graph.short(key)

    def report(self, step: int) -> WarmStartReport:
        """Returns the report of these decisions."""
        used = {*self.sources.values(), *(key for one in self.merges.values() for key in one[:2])}
        return WarmStartReport(
            step=step,
            loaded=tuple(self._text(key) for key in self.sources if key not in self._resized),
            resized={self._text(key): rows for key, rows in self._resized.items()},
            initialized={self._text(key): reason for key, reason in self._initialized.items()},
            unused=tuple(names.text(name) for key, name in self._stored.items() if key not in used),
            warnings=tuple(self.warnings),
        )


def _weights(side: Contents, ignored: Collection[Name]) -> dict[str, Name]:
    """Returns the names without those of metrics, random state, optimizers and ignored layers."""
    optimizers = {key for one in side.optimizers for key in one.variables}
    return {
        key: name
        for key, name in side.names.items()
        if name[0] != names.METRICS and name[-1] != names.SEED_STATE and not key.startswith("random/")
        if key not in optimizers and name[:-1] not in ignored
        # Until the first step, a compiled metric is only found through this attribute, and is named like a weight.
        if GraphEdges.COMPILED_METRICS not in key
    }


def _kinds(optimizer: OptimizerKeys) -> set[str]:
    return {kind for _, kind in optimizer.slots} - {_AVERAGE, _ACCUMULATOR}


def _is_castable(old: Spec, new: Spec) -> bool:
    return old[0] == new[0] or ("float" in old[0] and "float" in new[0])
