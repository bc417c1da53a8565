"""What would make a save fail is reported at the start of training."""

import keras
import pytest
import tensorflow as tf

from tests.checkpoint import jobs
from tfdist_ext import errors
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.quick
RARELY = EverySteps(500)
WARNING = "the first save will fail"


def test_input_is_rejected_before_the_first_step(tmp_path):
    manager = jobs.manager(
        tmp_path, jobs.linear(), save=RARELY, state_arguments={"input_position": "iterator"}
    )
    with pytest.raises(errors.CheckpointIncompleteError, match="draws a new order"):
        jobs.fit(manager)
    manager.wait()
    assert int(manager.state.model.optimizer.iterations) == 0


def test_a_random_operation_is_rejected_once_the_step_is_traced(tmp_path):
    model = keras.Sequential([jobs.linear(), keras.layers.Lambda(lambda x: x + tf.random.normal([]))])
    model.compile("sgd", "mse")
    manager = jobs.manager(tmp_path, model, save=RARELY)
    with pytest.raises(errors.CheckpointIncompleteError, match="random/operations"):
        jobs.fit(manager)
    manager.wait()
    assert int(model.optimizer.iterations) == 1


def test_state_that_can_still_change_is_a_warning(tmp_path, caplog):
    class Holds(keras.callbacks.Callback):
        def on_train_begin(self, logs=None):
            self.held = [object()]

        def on_train_batch_begin(self, batch, logs=None):
            assert WARNING in caplog.text and "`held` cannot be written" in caplog.text
            self.held = []

    class StartsLate(jobs.Seen):
        def state_dict(self):
            return {"last": self.batches[-1]}

    manager = jobs.manager(tmp_path, jobs.linear(), save=RARELY)
    jobs.fit(manager, Holds(), StartsLate(), epochs=1)
    assert manager.steps() == [10] and "A `state_dict` raised" in caplog.text


def test_a_custom_loop_is_warned(tmp_path, caplog):
    state = TrainingState(dataset=jobs.data(), input_position="iterator")
    manager = TrainingCheckpointManager(state, tmp_path / "run", stop_on_sigterm=False)
    manager.restore_or_initialize()
    assert WARNING not in caplog.text
    iter(state.dataset)
    assert caplog.text.count(WARNING) == 1 and "draws a new order" in caplog.text
    (tmp_path / "run").write_text("A file in place of the directory.")
    assert not manager.save_if_due(1) and not manager.save_if_due(2)
    assert caplog.text.count(WARNING) == 2 and str(tmp_path / "run") in caplog.text
