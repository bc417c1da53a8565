"""Uses variables, tapes, metrics and saved models outside `fit`, and prints each result."""

import json
import traceback

import keras
import numpy as np
import tensorflow as tf

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
x = tf.constant(np.random.normal(size=(8, 3)))
y = x[:, :1]
model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(4, "tanh"), keras.layers.Dense(1)])
model.compile("adam", "mse")
model.fit(x, y, batch_size=4, verbose=0)


def weight_gradients():
    with tf.GradientTape() as tape:
        loss = keras.losses.MeanSquaredError()(y, model(x))
    return [loss, *tape.gradient(loss, model.trainable_variables)]


def traced_gradients():
    return tf.function(weight_gradients)()


def activation_map():
    parts = keras.Model(model.inputs[0], [model.layers[0].output, model.outputs[0]])
    with tf.GradientTape() as tape:
        hidden, output = parts(x)
    return tape.gradient(output, hidden)


def jacobian():
    kernel = model.layers[1].kernel
    with tf.GradientTape(watch_accessed_variables=False) as tape:
        tape.watch(kernel.value)
        output = model(x)
    return tape.jacobian(output, kernel.value)


def optimized_input():
    image, optimizer = tf.Variable(x), keras.optimizers.Adam(0.1)

    @tf.function
    def step():
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(image))
        optimizer.apply_gradients([(tape.gradient(loss, image), image)])

    step(), step()
    return image


def assignments():
    counter = tf.Variable(np.zeros(3))
    counter.assign_add(np.ones(3))
    counter[1].assign(5.0)
    counter.scatter_add(tf.IndexedSlices(tf.constant([2.0], "float64"), [2]))
    return [counter, tf.gather(counter, [1])]


def metrics():
    found = [keras.metrics.Mean(), keras.metrics.Sum(), keras.metrics.AUC(), keras.metrics.R2Score()]
    for metric in found[:2]:
        metric.update_state(x)
    for metric in found[2:]:
        metric.update_state(tf.cast(y > 0, "float64"), tf.sigmoid(model(x)))
    return [metric.result() for metric in found]


def losses():
    return [tf.nn.compute_average_loss(y[:, 0]), tf.nn.scale_regularization_loss(y)]


def training_calls():
    layers = [keras.layers.BatchNormalization(), keras.layers.Dropout(0.5), keras.layers.GaussianNoise(1.0)]
    return [*(layer(x, training=True) for layer in layers), layers[0].moving_mean]


def generators():
    generator = tf.random.Generator.from_seed(1)
    dataset = tf.data.Dataset.range(2).map(lambda _: generator.normal([2]))
    return [generator.normal([2]), *dataset, keras.random.normal([2]), tf.random.normal([2])]


def model_in_a_pipeline():
    noise = keras.layers.GaussianNoise(1.0)
    return list(tf.data.Dataset.from_tensors(x).map(lambda batch: model(noise(batch, training=True))))


def lookups():
    words = keras.layers.TextVectorization()
    words.adapt(["a b", "b c"])
    return [words(["b a"]), *tf.data.Dataset.from_tensors(["c"]).map(words), len(words.get_vocabulary())]


def exported():
    model.export("exported", verbose=False)
    loaded = tf.saved_model.load("exported")
    return [loaded.serve(x), loaded.signatures["serving_default"](x), keras.layers.TFSMLayer("exported")(x)]


def tensorflow_checkpoint():
    step = tf.Variable(3)
    path = tf.train.Checkpoint(step=step, model=model).save("tensorflow/state")
    step.assign(0)
    tf.train.Checkpoint(step=step, model=model).restore(path)
    return step


def cloned():
    clone = keras.models.clone_model(model)
    clone.set_weights(model.get_weights())
    clone.compile("sgd", "mse")
    return [clone.train_on_batch(x, y), clone.predict_on_batch(x)]


results = {}
for use in (
    *(
        weight_gradients,
        traced_gradients,
        activation_map,
        jacobian,
        optimized_input,
        assignments,
        metrics,
        losses,
    ),
    *(training_calls, generators, model_in_a_pipeline, lookups, exported, tensorflow_checkpoint, cloned),
):
    try:
        values = [np.ravel(tf.convert_to_tensor(value)) for value in tf.nest.flatten(use())]
        results[use.__name__] = np.concatenate(values).tolist()
    except Exception:
        results[use.__name__] = traceback.format_exc()
with open("results.jsonl", "a") as output:
    print(json.dumps(results), file=output)
