"""Variables that only plain Python objects hold are saved."""

import dataclasses
import types

import keras
import pytest
import tensorflow as tf

from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.quick


@dataclasses.dataclass(slots=True)
class Slotted:
    value: object


class Holder:
    def __init__(self, owner):
        self.owner = owner
        self.count = tf.Variable(0)
        self.nested = {"list": [types.SimpleNamespace(inner=Slotted(keras.Variable(0.0)))]}
        self.generator = tf.random.Generator.from_seed(0)
        self.teacher = keras.layers.Dense(1)
        self.teacher.build((1, 1))

    def all(self):
        return [self.count, self.nested["list"][0].inner.value, self.generator.state, self.teacher.bias]


def create(folder, where):
    model, module = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)]), tf.Module()
    holder = Holder(model)
    if where is not None:
        {"model": model, "layer": model.layers[0], "module": module}[where].helpers = {"first": holder}
    return holder, TrainingCheckpointManager(
        TrainingState(model, module=module, allow_missing=["input"]), folder
    )


@pytest.mark.parametrize("where", ["model", "layer", "module"])
def test_held_variables_are_restored(tmp_path, where):
    holder, checkpoints = create(tmp_path, where)
    for variable in holder.all():
        variable.assign(7 * tf.ones_like(variable))
    checkpoints.save(1, wait=True)
    holder, checkpoints = create(tmp_path, where)
    assert checkpoints.restore_or_initialize().notes == ()
    assert all((variable.numpy() == 7).all() for variable in holder.all())


def test_a_checkpoint_without_them_opens_with_a_note(tmp_path):
    create(tmp_path, None)[1].save(1, wait=True)
    (note,) = create(tmp_path, "model")[1].restore_or_initialize().notes
    assert "plain Python objects" in note
