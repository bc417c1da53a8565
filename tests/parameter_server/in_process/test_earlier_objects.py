"""What a process had before an in-process cluster stays usable, through clusters of several sizes."""

import pytest

pytestmark = pytest.mark.processes


def outlive_clusters(directory):
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist_ext
    from tfdist_ext.cluster import in_process

    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    words = np.array(list("abcabdaa") * 2)[:, None]
    lookup = keras.layers.StringLookup()
    lookup.adapt(words)
    normalization = keras.layers.Normalization()
    normalization.adapt(lookup(words).numpy().astype("float64"))
    dataset = tf.data.Dataset.from_tensor_slices((words, np.arange(16.0)[:, None] / 16)).batch(4)
    dataset = dataset.map(lambda x, y: (tf.cast(lookup(x), tf.float64), tf.py_function(abs, [y], y.dtype)))
    dataset = dataset.map(lambda x, y: (x, tf.ensure_shape(y, [None, 1]))).cache()
    activation = tf.function(tf.tanh, input_signature=[tf.TensorSpec([None, 1], tf.float64)])

    def create(strategy):
        with strategy.scope():
            dense = keras.layers.Dense(1, activation, kernel_initializer="ones")
            model = keras.Sequential([keras.Input((1,)), normalization, dense])
            model.compile("adam", "mse", jit_compile=False)
        return model

    def train(model):
        model.fit(dataset, shuffle=False, verbose=0)
        return model.layers[-1].get_weights()[0].item()

    baseline = create(tf.distribute.get_strategy())
    first, devices = train(baseline), tf.config.list_logical_devices()
    writer = tf.summary.create_file_writer(directory)
    # TensorFlow would replace its devices, after which the baseline's step counter stops.
    tf.config.optimizer.set_experimental_options({"layout_optimizer": False})
    models, firsts = [], []
    for shape in [(2, 1), (3, 2), (1, 1)]:
        strategy = tfdist_ext.ParameterServerStrategy(
            in_process(*shape), update_policy=tfdist_ext.BoundedStaleness(0)
        )
        models.append(create(strategy))
        firsts.append(train(models[-1]))
        assert (len(strategy.statistics["workers"]), strategy.num_ps) == shape
    np.testing.assert_allclose(firsts, first, rtol=1e-12)
    np.testing.assert_allclose(list(map(train, models)), train(baseline), rtol=1e-12)
    assert tf.config.list_logical_devices() == devices
    for kind in (
        tfdist_ext.MirroredStrategy,
        tfdist_ext.MultiWorkerMirroredStrategy,
        tf.distribute.MirroredStrategy,
    ):
        normalization = keras.layers.Normalization(
            mean=normalization.mean[0], variance=normalization.variance[0]
        )
        np.testing.assert_allclose(train(create(kind())), first, rtol=1e-9)
    baseline.save_weights(f"{directory}/baseline.weights.h5")
    with writer.as_default():
        assert tf.summary.scalar("loss", 1.0, step=0)

    @tf.function
    def on_chief(value):
        with tf.device("/job:chief"):
            return value + 1

    assert on_chief(tf.constant(1)) == 2
    return list(map(str, lookup.get_vocabulary()[:3])), lookup(["b", "x"]).numpy().tolist()


def test_models_adapted_layers_and_datasets_survive(worker_pool, tmp_path):
    (found,) = worker_pool.run(
        outlive_clusters,
        directory=str(tmp_path),
        timeout_seconds=600,
        num_workers=1,
        fresh=True,
    )
    assert list(found) == [["[UNK]", "a", "b"], [2, 0]]
