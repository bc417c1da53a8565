"""Vocabularies and bucket boundaries are training state. The right scores are those of the trained model."""

import contextlib

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

import tfdist_ext
from tfdist_ext import errors
from tfdist_ext.checkpoint import (
    TrainingCheckpointManager,
    TrainingState,
    export_model,
    read_vocabularies,
    warm_start,
)

pytestmark = pytest.mark.processes
TODAY = {
    "shop": tf.constant(["a", "a", "b", "ü"]),
    "city": tf.constant(["x", "y", "y", "z"]),
    "price": tf.constant([1.0, 2.0, 3.0, 4.0]),
    "text": tf.constant(["red tea", "red", "tea cup", "red"]),
}
TOMORROW = {name: tf.gather(values, [3, 3, 3, 2, 2, 0]) for name, values in TODAY.items()}


def build(sample=None, features=tuple(TODAY), width=1):
    """The adapted layers have generated names. Without a sample they are not adapted."""
    inputs, scores = {}, []
    for name in features:
        layer, reader = layers.StringLookup(), layers.Embedding(5, width, name=f"{name}_rows")
        if name == "price":
            layer = layers.Discretization(num_bins=3)
        elif name == "text":
            layer = layers.TextVectorization(4, output_mode="tf_idf", pad_to_max_tokens=True)
            reader = layers.Dense(width, name="text_rows")
        if sample:
            layer.adapt(sample[name])
        inputs[name] = keras.Input((), dtype=TODAY[name].dtype.name, name=name)
        scores.append(reader(layer(inputs[name])))
    model = keras.Model(inputs, sum(scores))
    model.compile("sgd", "mse")
    return model


def manager(model, folder, **options):
    return TrainingCheckpointManager(TrainingState(model, allow_missing=["input"]), folder, **options)


def save(model, folder):
    checkpoints = manager(model, folder)
    checkpoints.save(1)
    checkpoints.wait()


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    model, folder = build(TODAY), tmp_path_factory.mktemp("run")
    save(model, folder)
    return model, folder


@pytest.mark.full
@pytest.mark.parametrize("sample", [None, TOMORROW], ids=["unadapted", "adapted again"])
def test_a_restore_and_an_export_have_the_trained_scores(sample, trained, tmp_path, warnings):
    expected, model = trained[0](TODAY), build(sample)
    before = sample and model.predict_on_batch(TODAY)
    export_model(model, trained[1], tmp_path / "served")
    served = tf.saved_model.load(str(tmp_path / "served"))
    np.testing.assert_allclose(served.serve(TODAY), expected, atol=1e-6)
    if sample:
        np.testing.assert_allclose(model(TODAY), before, atol=1e-6)
    manager(model, trained[1]).restore_or_initialize()
    np.testing.assert_allclose(model.predict_on_batch(TODAY), expected, atol=1e-6)
    assert ["replace the different ones" in one for one in warnings] == [True] * bool(sample)
    model.save(tmp_path / "model.keras")
    np.testing.assert_allclose(keras.saving.load_model(tmp_path / "model.keras")(TODAY), expected, atol=1e-6)


def test_a_warm_start_fills_unadapted_layers_and_withholds_rows_of_changed_ones(trained):
    model = build(features=["text", "price", "city", "shop"])
    assert not warm_start(model, trained[1]).initialized
    np.testing.assert_allclose(model(TODAY), trained[0](TODAY), atol=1e-6)
    report = warm_start(build(TODAY | {"price": TOMORROW["price"]}), trained[1])
    assert list(report.initialized) == ["price_rows/embeddings"]


def test_a_restore_that_fails_leaves_the_layers(trained):
    model = build(TOMORROW, width=2)
    before = model(TODAY).numpy()
    with pytest.raises(errors.CheckpointMismatchError):
        manager(model, trained[1]).restore_or_initialize()
    np.testing.assert_equal(model(TODAY).numpy(), before)


def words(vocabulary, **options):
    lookup = layers.StringLookup(vocabulary=vocabulary, name="words", **options)
    return keras.Sequential([keras.Input((), dtype="string"), lookup, layers.Embedding(50_000, 1)])


def test_given_vocabularies(tmp_path):
    save(words(["a", "b"]), tmp_path)
    for given, expected in [("abc", "abc"), ("ba", "ab")]:
        manager(model := words(list(given)), tmp_path).restore_or_initialize()
        model.save(tmp_path / "model.keras")
        for one in (
            model,
            keras.saving.load_model(tmp_path / "model.keras"),
            keras.models.clone_model(model),
        ):
            assert one.layers[0].get_vocabulary()[1:] == list(expected)
    with pytest.raises(errors.CheckpointMismatchError, match="does not fit layer `words`"):
        manager(words(["a", "b"], num_oov_indices=2), tmp_path).restore_or_initialize()


def test_a_chain_stores_a_vocabulary_when_it_changes(tmp_path):
    model = words(["a"])
    checkpoints = manager(model, tmp_path, incremental=True)
    for step, token in enumerate(["a", "a", b"\xff", b"\xff"]):
        model.layers[0].set_vocabulary([token])
        checkpoints.save(step)
        checkpoints.wait()
        assert read_vocabularies(tmp_path) == {"words": [token]}
    assert len(list(tmp_path.glob("*/vocabularies.index"))) == 2 and len(checkpoints.steps()) == 4


@pytest.mark.full
@pytest.mark.parametrize("feature", ["shop", "price"])
def test_layers_of_the_input_pipeline(feature, tmp_path, warnings):
    def train(sample, folder, epochs):
        layer = layers.StringLookup() if feature == "shop" else layers.Discretization(num_bins=3)
        layer.adapt(sample[feature])
        model = keras.Sequential([keras.Input((), dtype="int64"), layers.Embedding(5, 1, "zeros")])
        model.compile("sgd", "mse", run_eagerly=True)
        data = tf.data.Dataset.from_tensors(TODAY).map(lambda batch: (layer(batch[feature]), batch["price"]))
        state = TrainingState(model, data, **{"layer": layer} if folder == "listed" else {})
        callback = TrainingCheckpointManager(state, tmp_path / folder, stop_on_sigterm=False).keras_callback()
        model.fit(state.dataset, epochs=epochs, shuffle=False, verbose=0, callbacks=[callback])

    for epochs, sample in enumerate([TODAY, TODAY, TOMORROW], 1):
        assert not warnings
        train(sample, "unlisted", epochs)
    assert "the vocabularies or bucket boundaries of the dataset" in warnings[0]
    train(TODAY, "listed", 1)
    with pytest.raises(errors.CheckpointMismatchError, match="read_vocabularies"):
        train(TOMORROW, "listed", 2)


def resume(folder, where):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy() if where == "workers" else None
    if where == "parameter servers":
        cluster = tfdist_ext.cluster.in_process(num_workers=2, num_ps=1)
        strategy = tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.Synchronous())
    data = tf.data.Dataset.from_tensors((TODAY, TODAY["price"])).repeat(2)

    def train(sample, name, epochs, is_traced=False):
        keras.utils.set_random_seed(1)
        with strategy.scope() if strategy else contextlib.nullcontext():
            model = build(sample)
        options = {"validation_data": data, "shuffle": False, "verbose": 0}
        if is_traced:
            model.fit(data, **options)
        callback = TrainingCheckpointManager(TrainingState(model), f"{folder}/{name}").keras_callback()
        return model.fit(data, epochs=epochs, callbacks=[callback], **options).history["val_loss"]

    train(TODAY, "days", 1)
    train(TOMORROW, "days", 2)
    np.testing.assert_allclose(train(TOMORROW, "days", 3, True), train(TODAY, "whole", 3), rtol=1e-6)


@pytest.mark.full
@pytest.mark.parametrize("where", ["one device", "workers", "parameter servers"])
def test_training_continues_with_the_saved_layers(where, chiefs, worker_pool, tmp_path):
    pool, num_workers = (worker_pool, 2) if where == "workers" else (chiefs, 1)
    pool.run(resume, num_workers=num_workers, timeout_seconds=600, folder=str(tmp_path), where=where)
