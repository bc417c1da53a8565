"""Classes and functions that programs use; those that a program names are printed with it."""

from tests.conformance.fuzz import derivatives

DEFINITIONS = {
    "MeanLoss": """
class MeanLoss(keras.layers.Layer):
    def call(self, x):
        self.add_loss(0.1 * keras.ops.mean(keras.ops.square(x)))
        return x
""",
    "SumLoss": """
class SumLoss(keras.layers.Layer):
    def call(self, x):
        self.add_loss(0.1 * keras.ops.sum(keras.ops.square(x)))
        return x
""",
    "Counting": """
class Counting(keras.layers.Layer):
    def build(self, shape):
        def state(name, dtype):
            return self.add_weight(name=name, shape=(), dtype=dtype, initializer="zeros", trainable=False)

        self.rows, self.steps, self.total = state("rows", "int64"), state("steps", "int64"), state("total", "float64")

    def call(self, x, training=False):
        if training:
            self.rows.assign(self.rows + keras.ops.cast(keras.ops.shape(x)[0], "int64"))
            self.steps.assign(self.steps + 1)
            self.total.assign(self.total + keras.ops.sum(x))
        return x
""",
    "MovingMean": """
class MovingMean(keras.layers.Layer):
    def build(self, shape):
        self.mean = self.add_weight(name="mean", shape=(shape[-1],), initializer="zeros", trainable=False)

    def call(self, x, training=False):
        outputs = x - self.mean
        if training:
            self.mean.assign(0.9 * self.mean + 0.1 * keras.ops.mean(x, axis=0))
        return outputs
""",
    "MaskedRows": """
class MaskedRows(keras.layers.Layer):
    def compute_mask(self, x, mask=None):
        return keras.ops.any(x > 0.3, axis=-1)

    def call(self, x):
        return x
""",
    "Measured": """
class Measured(keras.layers.Layer):
    def __init__(self, **options):
        super().__init__(**options)
        self.size = keras.metrics.Mean(name="size")

    def call(self, x):
        self.size.update_state(keras.ops.abs(x))
        return x
""",
    "Centered": """
class Centered(keras.layers.Layer):
    def call(self, x):
        return x - keras.ops.mean(x, axis=0, keepdims=True)
""",
    "Loop": """
class Loop(keras.layers.Layer):
    def build(self, shape):
        self.scale = self.add_weight(name="scale", shape=(shape[-1],), initializer="ones")

    def call(self, x):
        return keras.ops.while_loop(
            lambda i, y: i < 3, lambda i, y: (i + 1, keras.ops.tanh(y * self.scale)), (0, x)
        )[1]
""",
    "doubled_gradient": """
@tf.custom_gradient
def doubled_gradient(x):
    return tf.tanh(x), lambda upstream: 2.0 * upstream
""",
    "root_of_mean": """
def root_of_mean(targets, outputs):
    return keras.ops.sqrt(keras.ops.mean(keras.ops.square(targets - outputs)) + 0.01)
""",
    "sum_over_four": """
def sum_over_four(targets, outputs):
    return keras.ops.sum(keras.ops.square(targets - outputs)) / 4.0
""",
    "in_batch_negatives": """
def in_batch_negatives(targets, outputs):
    scores = keras.ops.matmul(outputs, keras.ops.transpose(targets))
    return -keras.ops.diagonal(keras.ops.log_softmax(scores))
""",
    "mean_of_columns": """
def mean_of_columns(targets, outputs):
    return keras.ops.sqrt(keras.ops.mean(keras.ops.square(targets - outputs), axis=0) + 0.1)
""",
    "largest_error": """
def largest_error(targets, outputs):
    return keras.ops.max(keras.ops.abs(targets - outputs), axis=-1)
""",
    "RatioOfSums": """
class RatioOfSums(keras.losses.Loss):
    def __call__(self, y_true, y_pred, sample_weight=None):
        weight = 1.0 if sample_weight is None else keras.ops.reshape(sample_weight, (-1, 1))
        total = keras.ops.sum(weight * keras.ops.square(y_true - y_pred))
        return total / keras.ops.sum(weight * (1.0 + y_true) + 0.1)
""",
    "Rows": """
class Rows(keras.utils.PyDataset):
    def __init__(self, arrays, batch_size):
        super().__init__()
        self.arrays, self.batch_size = arrays, batch_size

    def __len__(self):
        return -(-len(keras.tree.flatten(self.arrays)[0]) // self.batch_size)

    def __getitem__(self, index):
        part = slice(index * self.batch_size, (index + 1) * self.batch_size)
        return tuple(keras.tree.map_structure(lambda array: array[part], one) for one in self.arrays)
""",
}

_STEP = """
class OwnModel(keras.Model):{made}
    def train_step(self, data):
        x, y, weight = keras.utils.unpack_x_y_sample_weight(data)
        with tf.GradientTape() as tape:
            outputs = self(x, training=True)
            {loss}
        gradients = tape.gradient(loss, self.trainable_variables)
        {apply}
        return {returned}
"""
_APPLY = "self.optimizer.apply_gradients(zip(gradients, self.trainable_variables))"


_MADE = """
    def __init__(self, *arguments):
        super().__init__(*arguments)
        {}
"""


def _step(loss, apply=_APPLY, made="", returned='{"loss": loss}'):
    made = _MADE.format(made) if made else ""
    return _STEP.format(loss=loss, apply=apply, made=made, returned=returned)


STEPS = {
    **derivatives.STEPS,
    "compute_loss": _step("loss = self.compute_loss(x, y, outputs, weight)"),
    "mean by hand": _step("loss = tf.reduce_mean(tf.square(y - outputs))"),
    "sum over four by hand": _step("loss = tf.reduce_sum(tf.square(y - outputs)) / 4.0"),
    "ratio by hand": _step("loss = tf.reduce_sum(tf.square(y - outputs)) / tf.reduce_sum(1.0 + y)"),
    "Keras loss by hand": _step("loss = keras.losses.MeanSquaredError()(y, outputs, weight)"),
    "gradient penalty": _step(
        "with tf.GradientTape() as inner:\n"
        "                inner.watch(x)\n"
        "                score = tf.reduce_sum(self(x, training=True))\n"
        "            penalty = tf.reduce_mean(tf.square(inner.gradient(score, x)))\n"
        "            loss = tf.reduce_mean(tf.square(y - outputs)) + 0.1 * penalty"
    ),
    "clipped by hand": _step(
        "loss = tf.reduce_mean(tf.square(y - outputs))",
        "gradients = [tf.clip_by_norm(gradient, 0.1) for gradient in gradients]\n        " + _APPLY,
    ),
    "two optimizers": _step(
        "loss = self.compute_loss(x, y, outputs, weight)",
        "variables = self.trainable_variables\n"
        "        self.optimizer.apply(gradients[:-1], variables[:-1])\n"
        "        self.second.apply(gradients[-1:], variables[-1:])",
        "self.second = keras.optimizers.SGD(0.05, momentum=0.9)",
    ),
    "own metric": _step(
        "loss = self.compute_loss(x, y, outputs, weight)",
        _APPLY + "\n        self.error.update_state(tf.abs(y - outputs))",
        'self.error = keras.metrics.Mean(name="error")',
        '{"loss": loss, "error": self.error.result()}',
    ),
    "own compute_loss": """
class OwnModel(keras.Model):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        loss = super().compute_loss(x, y, y_pred, sample_weight)
        return loss + 0.1 * keras.ops.mean(keras.ops.square(y_pred))
""",
}
