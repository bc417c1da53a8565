"""Histories and CSV files with the keys that `UpdateLogs` had up to 0.6.0 continue."""

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.checkpoint.state import callback_states

pytestmark = pytest.mark.processes


def fit_with_a_log(path):
    with tfdist_ext.ParameterServerStrategy(
        tfdist_ext.cluster.in_process(2, 1), update_policy=tfdist_ext.Asynchronous()
    ).scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    dataset = tf.data.Dataset.from_tensor_slices((tf.ones((16, 1)), tf.ones((16, 1)))).batch(2)
    callbacks = [tfdist_ext.UpdateLogs(), keras.callbacks.CSVLogger(path, append=True)]
    return list(model.fit(dataset, verbose=0, callbacks=callbacks).history)


def test_appended_rows_follow_the_stored_header(worker_pool, tmp_path):
    log = tmp_path / "log.csv"
    log.write_text("epoch,applied_pushes,applied_sets,lost_pushes\n")
    (keys,) = worker_pool.run(fit_with_a_log, num_workers=1, fresh=True, path=str(log))
    assert "applied_pushes" in keys and "applied_sets" not in keys
    assert log.read_text().splitlines()[1:] == ["0,8,NA,0"]


@pytest.mark.parametrize(
    "stored",
    [
        {"applied_sets": [8, 16]},
        {"applied_sets": [8], "applied_pushes": [16]},
        {"applied_sets": [8, 16], "applied_pushes": [8, 16]},
        {"applied_pushes": [8, 16]},
    ],
)
def test_a_restored_history_has_every_epoch_under_the_current_key(stored):
    history = {"staleness_p50": [0, 0], **stored}
    callback_states._rename_counts(history)
    assert history == {"staleness_p50": [0, 0], "applied_pushes": [8, 16]}
