"""Random augmentation that workers cannot reproduce trains each example once, and other differences stay errors."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.multi_worker.agreement import make_strategy
from tfdist_ext import errors
from tfdist_ext._src.data import augmentation

pytestmark = pytest.mark.processes
NUM_EXAMPLES = 48


def examples(offset=0.0, order=slice(None)):
    """Image `i` is filled with `i + offset`, and has the label `i`. Augmentation moves it by less than 0.5."""
    labels = np.arange(NUM_EXAMPLES)[order]
    images = np.ones((NUM_EXAMPLES, 4, 4, 1), "float32") * (labels + offset)[:, None, None, None]
    return tf.data.Dataset.from_tensor_slices((images.astype("float32"), labels))


def with_layers():
    noise, flip = keras.layers.RandomBrightness(0.004, value_range=(0, 100)), keras.layers.RandomFlip()
    return lambda image, label: (flip(noise(image)), label)


def with_operations():
    @tf.function
    def augment(image, label):
        return tf.image.random_brightness(image, 0.2) + tf.random.uniform([], 0, 0.2), label

    return augment


def parallel(source, make_function):
    return source.map(make_function(), num_parallel_calls=8)


def generated(source):
    return tf.data.Dataset.from_generator(source.as_numpy_iterator, output_signature=source.element_spec)


def with_random_labels():
    augment = with_layers()

    def augment_both(image, label):
        image, _ = augment(image, label)
        return image, tf.cast(tf.round(image[0, 0, 0]), tf.int64)

    return augment_both


PIPELINES = {
    "layers": lambda source: parallel(source, with_layers).cache().shuffle(16).batch(8).prefetch(2),
    "operations": lambda source: parallel(source, with_operations).batch(8).cache(),
    "map after the cache": lambda source: (
        parallel(source, with_layers).cache().map(lambda image, label: (image + 0.0, label)).batch(8)
    ),
    "generator": lambda source: parallel(generated(source), with_layers).cache().batch(8),
    "random labels": lambda source: parallel(source, with_random_labels).cache().batch(8),
    "no cache": lambda source: parallel(source, with_layers).batch(8).prefetch(4),
}
LOOKS = {"nothing": lambda data: None, "batch": lambda data: list(data.take(1)), "pass": list}


def counting_model(strategy):
    """With this loss and rate, weight `i` grows by 1 for each image `i` with the label `i` that is trained."""

    def encode(images):
        return keras.ops.one_hot(keras.ops.cast(keras.ops.round(images[:, 0, 0, 0]), "int32"), NUM_EXAMPLES)

    class Counts(keras.Model):
        def build(self, shape):
            self.counts = self.add_weight(shape=(NUM_EXAMPLES,), initializer="zeros")

        def call(self, images):
            return encode(images) * self.counts

    def loss(labels, found):
        return -keras.ops.sum(found * keras.ops.one_hot(keras.ops.cast(labels, "int32"), NUM_EXAMPLES), -1)

    with strategy.scope():
        model = Counts()
        model.compile(keras.optimizers.SGD(8.0), loss)
    return model


def train(cases, seed, is_elastic=False):
    strategy = make_strategy(elastic=tfdist_ext.Elastic(min_workers=2) if is_elastic else None)
    model, found = counting_model(strategy), []
    for pipeline, look in cases:
        if seed is not None:
            keras.utils.set_random_seed(seed)
        data = PIPELINES[pipeline](examples())
        LOOKS[look](data)
        model.fit(data, epochs=2, verbose=0, shuffle=False)
        found.append(model.counts.numpy())
        model.counts.assign(np.zeros(NUM_EXAMPLES))
    return found


MORE = [
    *((name, look) for name in ("layers", "operations", "map after the cache") for look in LOOKS),
    ("generator", "batch"),
    ("random labels", "batch"),
    ("no cache", "batch"),
]


@pytest.mark.parametrize(
    ("cases", "seed", "is_elastic"),
    [
        ([("layers", "pass"), ("random labels", "batch")], 3, False),
        pytest.param(MORE, 3, False, marks=pytest.mark.full),
        pytest.param(MORE, None, False, marks=pytest.mark.full),
        pytest.param([("layers", "batch"), ("map after the cache", "pass")], 3, True, marks=pytest.mark.full),
    ],
)
def test_each_example_is_trained_once_per_epoch_with_its_label(worker_pool, cases, seed, is_elastic):
    results = worker_pool.run(
        train, cases=cases, seed=seed, is_elastic=is_elastic, fresh=is_elastic, timeout_seconds=600
    )
    for found in results:
        for case, counts in zip(cases, found, strict=True):
            np.testing.assert_array_equal(counts, 2.0, str(case))


def train_on_different_input():
    strategy = make_strategy()
    rank = strategy.extended.worker_index
    model = counting_model(strategy)
    sources = {
        "other images with the same labels": examples(offset=0.01 * rank),
        "another order": examples(order=np.roll(np.arange(NUM_EXAMPLES), rank)),
        "an unseeded order in a full cache": examples().shuffle(NUM_EXAMPLES),
    }
    for name, source in sources.items():
        data = PIPELINES["operations"](source)
        if "full cache" in name:
            list(data)
        with pytest.raises(errors.ConfigurationMismatchError, match="set_random_seed"):
            model.fit(data, verbose=0, shuffle=False)
    return int(model.optimizer.iterations)


@pytest.mark.full
def test_different_input_stays_an_error(worker_pool):
    assert worker_pool.run(train_on_different_input, timeout_seconds=600) == [0, 0]


def test_only_components_without_randomness_stand_for_an_element():
    def compared(dataset):
        return augmentation.comparison(dataset).positions

    def permuted(images, labels):
        order = tf.random.shuffle(tf.range(8))
        return tf.gather(images, order), tf.gather(labels, order), tf.ones(8)

    augmented = parallel(examples(), with_operations)
    assert compared(augmented) == (1,)
    assert compared(augmented.filter(lambda image, label: label > 3).batch(2)) == (1,)
    assert compared(tf.data.Dataset.zip({"b": augmented, "a": tf.data.Dataset.range(9)})) == (0, 2)
    # In these, all of an element is compared.
    assert compared(examples().map(with_operations())) == ()
    assert compared(augmented.filter(lambda image, label: image[0, 0, 0] > 3)) == ()
    assert compared(examples().batch(8).map(permuted, 4)) == ()
    assert compared(parallel(generated(examples()), with_operations)) == ()
