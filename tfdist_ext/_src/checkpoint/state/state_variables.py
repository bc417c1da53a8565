"""Lists the variables and the optimizers of a training state, as far as they are built."""

from __future__ import annotations

from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import code_variables, random_streams
from tfdist_ext._src.checkpoint.state.held_variables import Variable, held_optimizers, held_variables
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList


class StateVariables:
    """What holds the variables of a `TrainingState`.

    Attributes:
        trackables: The objects that TensorFlow tracks, by name.
        owners: Other objects that have `variables`, such as metrics, by name.
        in_code: The variables that only the model's code reaches.
        latest: The previous result of `current`, or None.
    """

    def __init__(self, model: keras.Model | None, optimizer: Any) -> None:
        self._model, self._optimizer = model, optimizer
        self.trackables: dict[str, Any] = {}
        self.owners: dict[str, Any] = {}
        self.in_code = code_variables.CodeVariables(model)
        self.latest: VariableList | None = None
        self._found: tuple[int, ...] = ()
        self._keys_of_optimizers: dict[str, list[str]] | None = None

    def objects(self) -> dict[str, Any]:
        """Returns the objects other than the model that hold variables, by name."""
        return {**self.trackables, **self.owners, "optimizer": self._optimizer}

    def current(self) -> VariableList:
        """Returns all variables that exist."""
        others = random_streams.generators() | compat.variables_in_containers(self._model)
        reachable = held_variables(self._model, self.objects())
        held = [*others.values(), *reachable.values(), *self.in_code.saved.values()]
        found = tuple(map(id, [*self._keras_variables(), *held]))
        if self.latest is None or not self.latest.is_lasting or found != self._found:
            self.latest, self._found = self._listed(reachable), found
            self._keys_of_optimizers = None
        return self.latest

    def trainable(self) -> list[Variable]:
        """Returns the trainable variables of the model and of the trackable objects."""
        owners = [self._model, *self.trackables.values()]
        trained = [one for owner in owners for one in getattr(owner, "trainable_variables", ())]
        return trained + [one for one in owners if isinstance(one, tf.Variable) and one.trainable]

    def to_train(self) -> list[Variable]:
        """Returns the variables for which an optimizer is built.

        Raises:
            ValueError: There is no model, and no object has trainable variables.
        """
        if self._model is not None:
            return self._model.trainable_variables
        found = [
            one for owner in self.trackables.values() for one in getattr(owner, "trainable_variables", [])
        ]
        if not found:
            raise ValueError(
                "The optimizer is not built, and the state has no model whose variables it could be built for. Call "
                "`optimizer.build(variables)` first."
            )
        return found

    def optimizers(self) -> list[keras.Optimizer]:
        """Returns the optimizer of `compile`, and those that were given."""
        given = [getattr(self._model, "optimizer", None), self._optimizer, *self.trackables.values()]
        return [one for one in given if isinstance(one, keras.optimizers.Optimizer)]

    def optimizers_by_path(self) -> dict[str, keras.Optimizer]:
        """Returns all optimizers that attributes or the model's code lead to."""
        return held_optimizers(self._model, self.objects()) | self.in_code.optimizers

    def keys_of_optimizers(self, variables: VariableList) -> dict[str, list[str]]:
        """Returns the keys among `variables` of those that each optimizer was built for, by its path."""
        if self._keys_of_optimizers is None:
            key_of = {id(value): key for key, value in variables.objects_by_key().items()}
            self._keys_of_optimizers = {
                path: [key_of.get(id(variable), "") for variable in compat.trained_variables(optimizer)]
                for path, optimizer in self.optimizers_by_path().items()
            }
        return self._keys_of_optimizers

    def _keras_variables(self) -> list[Variable]:
        found = []
        if self._model is not None:
            found += [*self._model.variables, *self._model.metrics_variables]
        for optimizer in self.optimizers():
            found += optimizer.variables
        for owner in self.owners.values():
            found += owner.variables
        return list({id(variable): variable for variable in found}.values())

    def _listed(self, reachable: dict[str, Variable]) -> VariableList:
        children: dict[str, Any] = dict(self.trackables)
        children |= {name: list(owner.variables) for name, owner in self.owners.items()}
        if self._model is not None:
            children["model"] = self._model
            children["metrics"] = list(self._model.metrics_variables)
        if self._optimizer is not None:
            children["optimizer"] = self._optimizer
        generators = random_streams.generators()
        if generators:
            children["random"] = generators
        if held := compat.variables_in_containers(self._model):
            children["in_containers"] = held
        listed = VariableList(tf.train.Checkpoint(**children))
        more = [variable for variable in self._keras_variables() if id(variable) not in listed.ids]
        known = [*compat.tracked_objects(listed.root), *more]
        ids = set(map(id, known))
        untracked = {name: variable for name, variable in reachable.items() if id(variable) not in ids}
        added = {"more": more, "in_objects": untracked, code_variables.CHILD: self.in_code.saved}
        added = {name: found for name, found in added.items() if found}
        return VariableList(tf.train.Checkpoint(**children, **added)) if added else listed
