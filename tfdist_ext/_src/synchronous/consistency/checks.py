"""Compares a model across workers, and either adopts the chief's variables or raises an error.

Every decision is based on gathered data, so all workers take the same branch and raise the same error.
"""

from __future__ import annotations

import dataclasses

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.data import messages
from tfdist_ext._src.synchronous.consistency import values
from tfdist_ext._src.synchronous.consistency.model_state import Item, ModelState

_REMEDIES = {
    "model_variables": f"Build the model from the same code and arguments on every task. {messages.SAME_SEED}",
    "model_settings": (
        "Use the same arguments, vocabularies, `adapt` data and callbacks on every worker. If the difference is "
        f"intended, pass the layer or table to `strategy.mark_per_worker`. {messages.SAME_SEED}"
    ),
    "model_values": (
        "Load weights before the call, on the chief or on every worker, and run callbacks that change weights or the "
        "learning rate on every worker. If the difference is intended, pass the variable to "
        f"`strategy.mark_per_worker`. {messages.SAME_SEED}"
    ),
}


@dataclasses.dataclass(frozen=True)
class _Difference:
    """An item of this worker, the chief's label for it, and the chief and first other worker that disagree."""

    item: Item
    label: str
    found: task_comparison.Difference
    records: list[task_comparison.Record]

    @property
    def tasks(self) -> tuple[str, str]:
        return task_comparison.tasks_of(self.records, self.found)

    @property
    def summaries(self) -> tuple[str, str]:
        return self.found.values

    def error(self, field: str, when: str) -> errors.ConfigurationMismatchError:
        if self.item.value is None:
            detail = f"is {self.summaries[0]} on {self.tasks[0]} and {self.summaries[1]} on {self.tasks[1]}"
        else:
            detail = f"has a different value on {self.tasks[1]} than on {self.tasks[0]}"
        problem = f"The workers have different models {when}: {self.label} {detail}."
        return task_comparison.mismatch(
            self.records, self.found, field=field, problem=problem, remedy=_REMEDIES[field]
        )


def synchronize(model: keras.Model, group: ProcessGroup, loop: str, is_elastic: bool = False) -> None:
    """Broadcasts the variables that the chief changed before a Keras loop, and compares all other state.

    Args:
        model: Keras model.
        group: The workers, all of which must call this function.
        loop: Name of the model's method that is starting.
        is_elastic: Whether the workers initialized their variables independently, so that differences are expected.

    Raises:
        ConfigurationMismatchError: A local module differs, the models differ in something else, or only other workers
            changed variables.
    """
    when, trains = f"at the start of `{loop}`", loop in ("fit", "train_on_batch")
    preflight.compare_modules(group)
    state = ModelState(model, with_optimizers=trains)
    _require_equal(state.structure(), group, "model_variables", when)
    items = state.variable_values()
    differences = _differences(items, group)
    if is_elastic:
        for difference in differences:
            if difference.item.value is None or difference.item.value.dtype == tf.string:
                raise difference.error("model_values", when)
            values.broadcast(difference.item.value, group)
    elif differences:
        _adopt_chief_values(differences, state, group, when)
    _require_equal(state.settings(), group, "model_settings", when)
    adopted = {difference.item: difference.summaries[0] for difference in differences}
    for item in items.values():
        values.set_baseline(item.value, None if trains else adopted.get(item, item.summary))


def verify(model: keras.Model, group: ProcessGroup) -> None:
    """Checks at the end of an epoch that the workers have not diverged, and removes rounding differences.

    Raises:
        ConfigurationMismatchError: A variable, setting or lookup table differs.
    """
    when = "at the end of an epoch"
    state = ModelState(model, with_optimizers=True)
    _require_equal(state.structure(), group, "model_variables", when)
    _require_equal(state.settings(), group, "model_settings", when)
    rounded = _require_equal(state.variable_values(), group, "model_values", when)
    for difference in rounded:
        values.broadcast(difference.item.value, group)
    if rounded:
        logging.warning("Rounding errors differed between workers %s. %s", when, _broadcast_note(rounded))


def record_baselines(model: keras.Model) -> None:
    """Records the values that training left behind. Does not communicate."""
    for item in ModelState(model, with_optimizers=True).variable_values().values():
        values.set_baseline(item.value, item.summary)


def _adopt_chief_values(
    differences: list[_Difference], state: ModelState, group: ProcessGroup, when: str
) -> None:
    changed = any(one.item.summary != values.baseline(one.item.value) for one in differences)
    on_chief, *on_others = task_comparison.gather(group, changed, name="model/changed")
    variables: list[tf.Variable] = [difference.item.value for difference in differences]
    for difference, variable in zip(differences, variables, strict=True):
        if not on_chief or variable.dtype == tf.string:
            raise difference.error("model_values", when)
    for variable in variables:
        values.broadcast(variable, group)
    logging.warning("The workers had different weights %s. %s", when, _broadcast_note(differences))
    # Normalization computes with constants that `load_weights` derives from its variables. If the workers adapted it
    # to different data instead, the constants are left for the comparison of settings to report.
    if group.rank and (not any(on_others) or any(variable.trainable for variable in variables)):
        adopted = set(map(id, variables))
        for _, layer in state.owners:
            if isinstance(layer, keras.layers.Normalization):
                if any(id(compat.stored(weight)) in adopted for weight in layer.weights):
                    layer.finalize_state()


def _broadcast_note(differences: list[_Difference]) -> str:
    first, others = differences[0], f" and {len(differences) - 1} more" if len(differences) > 1 else ""
    return f"The values of {first.tasks[0]} were broadcast for {first.label}{others}."


def _require_equal(items: dict[str, Item], group: ProcessGroup, field: str, when: str) -> list[_Difference]:
    """Raises the first difference that is no rounding error, and returns the rounding errors."""
    differences = _differences(items, group)
    for difference in differences:
        if difference.item.value is None or not values.differs_by_rounding(difference.item.value, group):
            raise difference.error(field, when)
    return differences


def _differences(items: dict[str, Item], group: ProcessGroup) -> list[_Difference]:
    """Returns the items that differ, in the chief's order. Equal workers exchange only one fingerprint."""
    if task_comparison.is_same(
        group, {key: item.summary for key, item in items.items()}, name="model/digest"
    ):
        return []
    own = {key: (item.label, item.summary) for key, item in items.items()}
    workers = task_comparison.gather(group, own, name="model/items")
    records = task_comparison.records_of(group)
    return [
        _Difference(items[found.key], workers[0][found.key][0], found, records)
        for found in task_comparison.differences([{key: one[key][1] for key in one} for one in workers])
        # A layer that only some workers have called has additional attributes there.
        if all(found.key in worker for worker in workers)
    ]
