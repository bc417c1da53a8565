"""Selects the global and enclosed variables of a model's code that a checkpoint must hold.

One that training changes is state. One that it leaves alone, such as a weight of a teacher, is a setting that the
resuming program provides.
"""

from __future__ import annotations

from collections.abc import Collection

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state.held_variables import Variable, used_by_code
from tfdist_ext._src.checkpoint.tensors import weight_digests
from tfdist_ext._src.checkpoint.workers.participants import Participants

CHILD = "in_code"


class CodeVariables:
    """The variables that the custom code of a model reaches without an attribute.

    Attributes:
        saved: Those that are state, by path.
        optimizers: The optimizers that the code reaches in that way, by path.
    """

    def __init__(self, model: keras.Model | None) -> None:
        self._model = model
        self._first: dict[str, str | None] = {}
        self.saved: dict[str, Variable] = {}
        self.optimizers: dict[str, keras.Optimizer] = {}
        self.watch()

    def find(self) -> dict[str, Variable]:
        """Returns all of them by path."""
        variables, self.optimizers = used_by_code(self._model)
        return variables

    def watch(self) -> None:
        """Notes the values of those that are new, before training can change them."""
        self._first |= _digests({path: one for path, one in self.find().items() if path not in self._first})

    def update(self, participants: Participants) -> None:
        """Adds the variables that have changed on any worker to `saved`. Runs on every worker."""
        if not (variables := self.find()):
            return
        paths = participants.gather(self.changed(), "variables of the code")
        # An optimizer can only be rebuilt from all of its variables.
        built = [one for one in self.optimizers.values() if one.built]
        trained = [*built, *filter(None, [getattr(self._model, "optimizer", None)])]
        ids = {id(one) for optimizer in trained for one in compat.trained_variables(optimizer)}
        ids |= {id(one) for optimizer in built for one in optimizer.variables}
        self.choose(
            set(self.saved).union(*paths, (path for path, one in variables.items() if id(one) in ids))
        )

    def changed(self) -> list[str]:
        """Returns the paths of the variables that are not `saved`, and that differ from their first values."""
        now = _digests({path: one for path, one in self.find().items() if path not in self.saved})
        return [path for path, digest in now.items() if self._first.get(path, "") != digest]

    def choose(self, paths: Collection[str]) -> None:
        """Makes `saved` those with the given paths, as far as they exist."""
        self.saved = {path: one for path, one in self.find().items() if path in paths}


def _digests(variables: dict[str, Variable]) -> dict[str, str | None]:
    found = weight_digests.of_variables(list(variables.values()))
    return {path: found.get(id(one)) for path, one in variables.items()}
