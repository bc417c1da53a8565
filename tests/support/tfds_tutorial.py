"""The program of TensorFlow Datasets' Keras tutorial, on a small local dataset whose labels number the examples.

As a script, it takes the data directory and a file for its results, and kills itself at `KILL_AT_STEP`.
"""

import os
import signal
import sys

import keras
import numpy as np
import tensorflow as tf
import tensorflow_datasets as tfds

tfds.core.utils.gcs_utils._is_gcs_disabled = True
NUM_EXAMPLES, BATCH_SIZE, EPOCHS = 80, 8, 3


class TutorialImages(tfds.core.GeneratorBasedBuilder):
    VERSION, url_infos = tfds.core.Version("1.0.0"), {}

    def _info(self):
        features = tfds.features.FeaturesDict(
            {"image": tfds.features.Image(shape=(2, 2, 1)), "label": np.int64}
        )
        return tfds.core.DatasetInfo(builder=self, features=features, supervised_keys=("image", "label"))

    def _split_generators(self, dl_manager):
        return {"train": self._generate_examples()}

    def _generate_examples(self):
        images = np.random.default_rng(0).integers(256, size=(NUM_EXAMPLES, 2, 2, 1), dtype=np.uint8)
        return ((index, {"image": image, "label": index}) for index, image in enumerate(images))


def prepare(folder, num_shards):
    config = tfds.download.DownloadConfig(try_download_gcs=False, num_shards=num_shards)
    TutorialImages(data_dir=folder).download_and_prepare(download_config=config)
    return str(folder)


def pipelines(folder, caches=True, **options):
    """Returns the training and validation data. Without `caches`, only the files are shuffled."""
    (train, test), info = tfds.load(
        "tutorial_images", split=["train[10%:85%]", "train[85%:]"], shuffle_files=True, as_supervised=True,
        with_info=True, data_dir=folder, download=False, **options,
    )  # fmt: skip

    def normalize(image, label):
        return tf.cast(image, tf.float64) / 255.0, label

    train = train.map(normalize, num_parallel_calls=tf.data.AUTOTUNE)
    if caches:
        train = train.cache().shuffle(info.splits["train"].num_examples)
    test = test.map(normalize, num_parallel_calls=tf.data.AUTOTUNE).batch(BATCH_SIZE).cache()
    return train.batch(BATCH_SIZE).prefetch(tf.data.AUTOTUNE), test.prefetch(tf.data.AUTOTUNE)


def expected_counts(folder):
    """Returns how often an epoch has each label."""
    split = tfds.load("tutorial_images", split="train[10%:85%]", data_dir=folder, download=False)
    return np.bincount([int(one["label"]) for one in split], minlength=NUM_EXAMPLES)


class Counts(keras.metrics.Metric):
    """Counts the labels of an epoch."""

    def __init__(self):
        super().__init__(name="counts")
        self.counts = self.add_variable((NUM_EXAMPLES,), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        labels = tf.cast(tf.reshape(y_true, [-1]), tf.int32)
        self.counts.assign_add(tf.reduce_sum(tf.one_hot(labels, NUM_EXAMPLES, dtype=self.dtype), 0))

    def result(self):
        return tf.convert_to_tensor(self.counts)


def network():
    dense = keras.layers.Dense(NUM_EXAMPLES, kernel_initializer="zeros", dtype="float64")
    model = keras.Sequential(
        [keras.Input((2, 2, 1), dtype="float64"), keras.layers.Flatten(dtype="float64"), dense]
    )
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True, dtype="float64")
    model.compile(keras.optimizers.SGD(0.5), loss, metrics=[Counts()])
    return model


def main(folder, result):
    train, test = pipelines(folder)
    model = network()

    def kill(batch, logs):
        if int(model.optimizer.iterations) >= int(os.environ.get("KILL_AT_STEP", 10**6)):
            os.kill(os.getpid(), signal.SIGKILL)

    killing = keras.callbacks.LambdaCallback(on_train_batch_end=kill)
    history = model.fit(train, epochs=EPOCHS, validation_data=test, verbose=0, callbacks=[killing])
    np.savez(result, kernel=model.get_weights()[0], counts=history.history["counts"])


if __name__ == "__main__":
    main(*sys.argv[1:])
