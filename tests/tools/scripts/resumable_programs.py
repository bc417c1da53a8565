"""Plain Keras programs, and a way to interrupt and restart them within one process.

Each program takes `callbacks`, which it adds to every `fit`, and returns all that it has computed.
"""

import contextlib
import itertools
import os
import random

import keras
import numpy as np
import pandas as pd
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.tools.scripts import checkpoints
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

X = np.random.default_rng(0).normal(size=(48, 3)).astype("float32")
Y = X.sum(axis=1, keepdims=True)
BATCH = 8
QUIET = {"verbose": 0, "shuffle": False}


class Interruption(keras.callbacks.Callback):
    """Counts the steps of all calls, and raises after one of them. The class holds the count, so it is not saved."""

    num_steps, last_step = 0, None

    def on_train_batch_end(self, batch, logs=None):
        Interruption.num_steps += 1
        if Interruption.num_steps == Interruption.last_step:
            raise InterruptedError


def run(
    program, directory=None, last_step=None, every_steps=1, uses_manager=False, strategy=None, **arguments
):
    """Runs a program from its seed; returns its result, or None if it was interrupted after `last_step` steps."""
    keras.utils.clear_session(free_memory=False)
    keras.utils.set_random_seed(5)
    Interruption.num_steps, Interruption.last_step = 0, last_step
    managers = {}

    def callbacks(model):
        if not (directory and uses_manager):
            return [Interruption()]
        if model not in managers:
            folder = f"{directory}/{len(managers)}"
            managers[model] = TrainingCheckpointManager(
                TrainingState(model), folder, save=EverySteps(every_steps)
            )
        return [Interruption(), managers[model].keras_callback()]

    if directory and not uses_manager:
        checkpoints.resume_every_fit(str(directory), every_steps=every_steps)
    try:
        with (
            contextlib.suppress(InterruptedError),
            strategy.scope() if strategy else contextlib.nullcontext(),
        ):
            result = program(callbacks, **arguments)
            return {
                "result": result,
                "random": [random.random(), np.random.rand(), float(tf.random.uniform([]))],
            }
    finally:
        checkpoints._script = None
        tf.random.set_seed(None)  # Other tests expect a process that was never seeded.
        for manager in managers.values():
            manager.wait()


def check(program, directory, last_steps, compare=np.testing.assert_equal, **options):
    """Asserts that interrupted runs end bit for bit like the plain one, and repeat only the interrupted steps."""
    expected, num_steps, trained = run(program, **options), Interruption.num_steps, 0
    for last_step in last_steps:
        assert run(program, directory, last_step, **options) is None
        trained += last_step - 1
    compare(run(program, directory, **options), expected)
    assert trained + Interruption.num_steps == num_steps
    compare(run(program, directory, **options), expected)
    assert Interruption.num_steps == 0


def network(units=4):
    model = keras.Sequential(
        [
            keras.Input((3,)),
            keras.layers.Dense(units, "tanh"),
            keras.layers.Dropout(0.2),
            keras.layers.Dense(1),
        ]
    )
    model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse", metrics=["mae"])
    return model


def outcome(model, history):
    # Parameter servers also log times.
    logs = {name: values for name, values in history.history.items() if name.endswith(("loss", "mae"))}
    return [model.get_weights(), history.epoch, logs]


def fitted(callbacks, *data, model=None, epochs=3, more=(), **options):
    model = model or network()
    history = model.fit(*data, epochs=epochs, callbacks=[*callbacks(model), *more], **QUIET | options)
    return outcome(model, history)


def examples():
    return tf.data.Dataset.from_tensor_slices((X, Y))


class Shuffled(keras.utils.PyDataset):
    """Shuffles after each epoch, and can add noise to each batch."""

    def __init__(self, generator=np.random, noise=0.0, **options):
        super().__init__(**options)
        self.generator = None if generator is np.random else generator
        self.order, self.noise = np.arange(len(X)), noise

    def __len__(self):
        return len(X) // BATCH

    def __getitem__(self, index):
        chosen = self.order[index * BATCH : (index + 1) * BATCH]
        noise = (self.generator or np.random).normal(size=(BATCH, 3)) if self.noise else np.zeros(3)
        return X[chosen] + (self.noise * noise).astype("float32"), Y[chosen]

    def on_epoch_end(self):
        (self.generator or np.random).shuffle(self.order)


class Counting(Shuffled):
    """Each batch depends on how many were loaded before it."""

    num_loaded = 0

    def __getitem__(self, index):
        self.num_loaded += 1
        x, y = super().__getitem__(index)
        return x + np.float32(self.num_loaded / 100), y


def batches(generator, count=None):
    for _ in itertools.islice(itertools.count(), count):
        chosen = generator.choice(len(X), BATCH)
        yield X[chosen], Y[chosen]


class Drawing(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        np.random.rand()


# --- one call on each kind of input: three epochs of at least five steps ----------------------------------------------
def arrays(callbacks):
    weights = np.linspace(0.5, 1.5, len(X))
    return fitted(callbacks, X, Y, batch_size=7, validation_split=0.2, sample_weight=weights, shuffle=True)


def tensors_with_steps(callbacks):
    labels = tf.constant(Y[:, 0] > 0, tf.float32)
    options = {"class_weight": {0: 1.0, 1: 2.0}, "steps_per_epoch": 6, "shuffle": True}
    return fitted(callbacks, tf.constant(X), labels, **options)


def frames_in_a_dictionary(callbacks):
    inputs = {"a": keras.Input((2,), name="a"), "b": keras.Input((1,), name="b")}
    model = keras.Model(inputs, keras.layers.Dense(1)(keras.layers.Concatenate()(list(inputs.values()))))
    model.compile("adam", "mse")
    x = {"a": pd.DataFrame(X[:, :2]), "b": pd.Series(X[:, 2])}
    return fitted(callbacks, x, pd.Series(Y[:, 0]), model=model, batch_size=BATCH, shuffle=True)


def shuffled_validation(callbacks):
    validation = examples().shuffle(48).batch(BATCH)
    return fitted(
        callbacks, examples().shuffle(48).batch(BATCH), validation_data=validation, validation_steps=2
    )


def split_of_one_shuffle(callbacks):
    shuffled = examples().shuffle(48).batch(BATCH)
    return fitted(callbacks, shuffled.take(5), validation_data=shuffled.skip(5), steps_per_epoch=5)


def repeated_dataset(callbacks):
    return fitted(callbacks, examples().shuffle(48).repeat().batch(BATCH), steps_per_epoch=5)


def py_dataset(callbacks):
    data, validation = Shuffled(noise=0.1), Shuffled(noise=0.1)
    result = fitted(callbacks, data, validation_data=validation, shuffle=True, more=[Drawing()])
    return [result, data.order, validation.order]


def py_dataset_with_own_generator(callbacks):
    data = Shuffled(np.random.default_rng(1), noise=0.1)
    return [fitted(callbacks, data, steps_per_epoch=len(data)), data[0]]


def py_dataset_with_workers(callbacks):
    return fitted(callbacks, Shuffled(workers=2), validation_data=Shuffled(workers=2), shuffle=True)


def py_dataset_with_a_counter(callbacks):
    return fitted(callbacks, Counting(), shuffle=True)


def sharded_py_dataset(callbacks):
    data = Shuffled(np.random.default_rng(1))
    data.shard_across_workers = True
    return fitted(callbacks, data, shuffle=True)


def infinite_generator(callbacks):
    data = batches(np.random.default_rng(1))
    return fitted(callbacks, data, steps_per_epoch=5, validation_data=(X, Y))


def generator_that_uses_numpy(callbacks):
    # It ends with the training, because how far Keras reads ahead is a matter of timing.
    return fitted(callbacks, batches(np.random, 15), steps_per_epoch=5)


def dataset_from_a_generator(callbacks):
    spec = tf.TensorSpec((None, 3)), tf.TensorSpec((None, 1))
    data = tf.data.Dataset.from_generator(lambda: batches(np.random, 6), output_signature=spec)
    return fitted(callbacks, data.apply(tf.data.experimental.assert_cardinality(6)).prefetch(2))


class Endless(keras.utils.PyDataset):
    num_batches = None

    def __getitem__(self, index):
        return next(batches(np.random.default_rng(index)))


def infinite_py_dataset(callbacks):
    return fitted(callbacks, Endless(), steps_per_epoch=5, validation_data=Endless(), validation_steps=2)


def infinite_py_dataset_with_workers(callbacks):
    return fitted(callbacks, Endless(workers=2), steps_per_epoch=5)


class Fixed(Shuffled):
    def on_epoch_end(self):
        pass


def pass_of_several_epochs(callbacks):
    return fitted(callbacks, Fixed(noise=0.1), steps_per_epoch=3, epochs=6, shuffle=True)


SHARED = {}


class UsingGlobals(Fixed):
    def __getitem__(self, index):
        return next(batches(SHARED["generator"]))


def py_dataset_with_a_global_generator(callbacks):
    SHARED["generator"] = np.random.default_rng(2)
    return [fitted(callbacks, UsingGlobals()), SHARED["generator"].random()]


def finite_generator(callbacks):
    return fitted(callbacks, batches(np.random, 14), epochs=1, validation_data=batches(np.random, 3))


def sparse_matrix(callbacks):
    model = keras.Sequential([keras.Input((3,), sparse=True), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return fitted(callbacks, tf.sparse.from_dense(X), Y, model=model, batch_size=BATCH, shuffle=True)


INPUTS = [
    infinite_py_dataset, infinite_py_dataset_with_workers, pass_of_several_epochs, py_dataset_with_a_global_generator,
    finite_generator, sparse_matrix,
    arrays, tensors_with_steps, frames_in_a_dictionary, shuffled_validation, split_of_one_shuffle, repeated_dataset,
    py_dataset, py_dataset_with_own_generator, py_dataset_with_workers, py_dataset_with_a_counter, infinite_generator,
    generator_that_uses_numpy, dataset_from_a_generator,
]  # fmt: skip


# --- several calls and other models -----------------------------------------------------------------------------------
def phases(callbacks):
    data = examples().shuffle(48).batch(BATCH)
    peeked = next(iter(data))[0].numpy()
    normalization, base = keras.layers.Normalization(), keras.layers.Dense(4, trainable=False)
    normalization.adapt(data.map(lambda x, y: x))
    model = keras.Sequential([keras.Input((3,)), normalization, base, keras.layers.Dense(1)])
    model.compile("adam", "mse")
    head = fitted(callbacks, data, model=model, epochs=1, validation_data=data)
    between = [model.evaluate(data, verbose=0), np.random.rand()]
    base.trainable = True
    model.compile("rmsprop", "mse")
    tuned = fitted(callbacks, data, model=model, initial_epoch=1, epochs=2)
    last = fitted(callbacks, X, Y, model=model, epochs=1, batch_size=BATCH, shuffle=True)
    return [peeked, head, between, tuned, last, next(iter(data))[0].numpy()]


def cross_validation(callbacks):
    results, data = [], Shuffled()
    for _ in range(3):
        keras.utils.clear_session(free_memory=False)
        results.append(fitted(callbacks, data, epochs=1))
    return results


def interleaved_models_with_a_shared_layer(callbacks):
    shared = keras.layers.Dense(4)
    models = [keras.Sequential([keras.Input((3,)), shared, keras.layers.Dense(1)]) for _ in range(2)]
    for model in models:
        model.compile("adam", "mse")
    return [fitted(callbacks, X, Y, model=model, epochs=1, batch_size=12) for model in models * 2]


def reloaded_model(callbacks, folder):
    model = network()
    first = fitted(callbacks, X, Y, model=model, epochs=1, batch_size=BATCH)
    model.save(path := os.path.join(folder, "model.keras"))
    return [first, fitted(callbacks, X, Y, model=keras.saving.load_model(path), epochs=2, batch_size=BATCH)]


def folds_with_one_file(callbacks, folder, num_folds=3):
    """Each fold reloads the same files, which a built-in and a custom callback write."""
    best, log, results = os.path.join(folder, "best.keras"), os.path.join(folder, "log.csv"), []

    class First(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            if epoch == 0:
                self.model.save_weights(f"{folder}/first.weights.h5")

    for fold in range(num_folds):
        model, keeper = (
            network(),
            keras.callbacks.ModelCheckpoint(best, "loss", save_best_only=True, mode="max"),
        )
        more = [keeper, First(), keras.callbacks.CSVLogger(log)]
        fitted(callbacks, X[fold::3], Y[fold::3], model=model, epochs=2, batch_size=BATCH, more=more)
        for path in (best, f"{folder}/first.weights.h5"):
            model.load_weights(path)
            results.append(model.get_weights())
        results.append(pd.read_csv(log).to_numpy())
    return results


class Pair(keras.Model):
    """Has two optimizers, no `call`, layers that its step builds, and its own `compile` and `fit`."""

    def __init__(self):
        super().__init__()
        self.first, self.second = keras.layers.Dense(2), keras.layers.Dense(1)
        self.tracker, self.seeds = keras.metrics.Mean(name="loss"), keras.random.SeedGenerator()

    def compile(self):
        super().compile()
        self.optimizers = [keras.optimizers.Adam(0.01), keras.optimizers.Adam(0.02)]

    def fit(self, x, y, **options):
        return super().fit(tf.data.Dataset.from_tensor_slices((x, y)).shuffle(48).batch(BATCH), **options)

    def train_step(self, data):
        x, y = data
        with tf.GradientTape(persistent=True) as tape:
            hidden = self.first(x + keras.random.normal(tf.shape(x), seed=self.seeds))
            loss = tf.reduce_mean(tf.square(self.second(hidden) - y))
        for optimizer, layer in zip(self.optimizers, (self.first, self.second), strict=True):
            optimizer.apply(tape.gradient(loss, layer.trainable_weights), layer.trainable_weights)
        self.tracker.update_state(loss)
        return {"loss": self.tracker.result()}


def custom_step(callbacks):
    model = Pair()
    model.compile()
    return fitted(callbacks, X, Y, model=model)


def unbuilt_model_on_ragged_input(callbacks):
    class Bag(keras.Model):
        def __init__(self):
            super().__init__()
            self.head = keras.layers.Dense(1)

        def call(self, x):
            return self.head(tf.ensure_shape(x.to_tensor(shape=(None, 3)), (None, 3)))

    model = Bag()
    model.compile("adam", "mse", metrics=["mae"])
    x = tf.ragged.constant([row[: 1 + number % 3] for number, row in enumerate(X.tolist())])
    return fitted(callbacks, tf.data.Dataset.from_tensor_slices((x, Y)).batch(BATCH), model=model)


def eager_model_in_a_callback_list(callbacks):
    class Eager(keras.Model):
        def __init__(self):
            super().__init__()
            self.head, self.unused = keras.layers.Dense(1), keras.layers.Dense(1)

        def call(self, x):
            return self.head(x * float(x.numpy().std() > -1))

    model = Eager()
    model.compile("adam", "mse", metrics=["mae"], run_eagerly=True)
    listed = keras.callbacks.CallbackList(callbacks(model), add_history=True, model=model)
    return outcome(model, model.fit(X, Y, BATCH, epochs=3, callbacks=listed))


class Averaging(keras.callbacks.Callback):
    """Holds a model, a variable, a dataset, a random generator, and a list that belongs to the program."""

    def __init__(self, losses):
        super().__init__()
        self.losses, self.generator, self.data = losses, np.random.default_rng(3), examples().batch(48)
        self.average, self.count = network(), tf.Variable(0)
        self.test_set, self.table = (np.zeros((300, 300)), Y), pd.DataFrame({"name": ["a"]})

    def on_epoch_end(self, epoch, logs=None):
        self.count.assign_add(1)
        for own, trained in zip(self.average.weights, self.model.weights, strict=True):
            own.assign(0.5 * own + 0.5 * trained)
        self.losses.append([self.average.evaluate(self.data, verbose=0)[0], self.generator.random()])


def usual_callbacks(callbacks, folder):
    losses, best, table = [], os.path.join(folder, "best.weights.h5"), os.path.join(folder, "log.csv")
    averaging = Averaging(losses)
    more = [
        keras.callbacks.EarlyStopping(min_delta=10, patience=2, restore_best_weights=True),
        keras.callbacks.ModelCheckpoint(best, save_best_only=True, save_weights_only=True),
        keras.callbacks.ReduceLROnPlateau(min_delta=10, patience=1),
        keras.callbacks.CSVLogger(table),
        keras.callbacks.TensorBoard(os.path.join(folder, "board")),
        averaging,
    ]
    model = network()
    result = fitted(
        callbacks, X, Y, model=model, epochs=9, batch_size=BATCH, validation_data=(X, Y), more=more
    )
    model.load_weights(best)
    with open(table) as file:
        held = [averaging.average.get_weights(), int(averaging.count), losses]
        return [result, model.get_weights(), file.read(), held]


def many_calls(callbacks):
    model = network()
    return [
        fitted(callbacks, X + np.float32(np.random.rand()), Y, model=model, epochs=1, batch_size=24)
        for _ in range(8)
    ]


# --- on a cluster -----------------------------------------------------------------------------------------------------
def check_on_workers(name, directory, **options):
    check(
        globals()[name],
        directory,
        [9],
        every_steps=4,
        strategy=tfdist_ext.MultiWorkerMirroredStrategy(),
        **options,
    )


def assert_equal_but_for_evaluation(actual, expected):
    # Evaluation on parameter servers adds up to six float32 results in the order of their arrival. Logs are floats.
    for one, other in zip(keras.tree.flatten(actual), keras.tree.flatten(expected), strict=True):
        np.testing.assert_allclose(one, other, rtol=1e-6 if isinstance(one, float) else 0)


def check_on_servers(name, directory, **options):
    cluster = tfdist_ext.cluster.in_process(num_workers=2, num_ps=1)
    strategy = tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.Synchronous())
    check(
        globals()[name],
        directory,
        [5],
        assert_equal_but_for_evaluation,
        every_steps=4,
        strategy=strategy,
        **options,
    )
