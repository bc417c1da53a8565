"""Training steps for every way to differentiate, each with linear and nonlinear uses of the result."""

import textwrap

_MODEL = """
class OwnModel(keras.Model):
    def train_step(self, data):
        x, y, _ = keras.utils.unpack_x_y_sample_weight(data)
        variables = [variable.value for variable in self.trainable_variables]

        def errors(x=x, y=y):
            return tf.square(y - self(x, training=True))

        def clipped(each):
            return each / tf.maximum(1.0 + 0 * each, 20 * tf.abs(each))
{}
        self.optimizer.apply(gradients, self.trainable_variables)
        return {{"loss": loss}}
"""
_PER_EXAMPLE = """
with tf.GradientTape(persistent=True) as tape:
    losses = tf.reduce_mean(errors(), 1)
loss, each = tf.reduce_mean(losses), tape.jacobian(losses, variables{})
gradients = [tf.reduce_mean({}, 0) for g in each]
"""
_PER_TASK = """
with tf.GradientTape() as tape:
    losses = tf.reduce_{}(errors(), 0)
loss, each = tf.reduce_sum(losses), tape.jacobian(losses, variables)
gradients = [{} for g in each]
"""
_PENALIZED = """
with tf.GradientTape() as tape:
{}
    loss = tf.reduce_mean(errors()) + 0.1 * penalty
gradients = tape.gradient(loss, variables)
"""
_MEAN = """
with tf.GradientTape() as tape:
    loss = tf.reduce_mean(errors())
gradients = tape.gradient(loss, variables)
"""


def _indented(text, depth=1):
    return textwrap.indent(text.strip("\n"), "    " * depth)


def _of_inputs(penalty):
    lines = "with tf.GradientTape() as inner:\n    inner.watch(x)\n    outputs = self(x, training=True)\n"
    return _PENALIZED.format(_indented(f"{lines}penalty = {penalty}"))


def _with_backward(tensor, function):
    return _PENALIZED.format(
        _indented(f"""
changed = tf.custom_gradient(lambda value: (tf.identity(value), lambda dy: {function}))
penalty = {tensor}
""")
    )


_BODIES = {
    "jacobian per example": _PER_EXAMPLE.format("", "g"),
    "jacobian per example, clipped": _PER_EXAMPLE.format("", "clipped(g)"),
    "jacobian per example, centered": _PER_EXAMPLE.format("", "g + tf.square(g - tf.reduce_mean(g, 0))"),
    "jacobian in a loop": _PER_EXAMPLE.format(", experimental_use_pfor=False", "clipped(g)"),
    "jacobian per task": _PER_TASK.format("mean", "g[0] + 2 * g[1]"),
    "jacobian per task, clipped": _PER_TASK.format("mean", "clipped(g[0]) + g[1]"),
    "jacobian of sums": _PER_TASK.format("sum", "0.1 * (g[0] + 2 * g[1])"),
    "jacobian behind a mean": """
with tf.GradientTape() as tape:
    losses = tf.reduce_mean(errors(), 1)
    losses *= tf.sigmoid(tf.reduce_mean(losses))
loss = tf.reduce_mean(losses)
gradients = [tf.reduce_mean(clipped(g), 0) for g in tape.jacobian(losses, variables)]
""",
    "jacobian of inputs": _of_inputs("tf.reduce_mean(tf.square(inner.jacobian(outputs, x)))"),
    "batch jacobian": _of_inputs("tf.reduce_mean(tf.square(inner.batch_jacobian(outputs, x)))"),
    "seeds for inputs": _of_inputs("tf.reduce_mean(tf.square(inner.gradient(outputs, x, y)))"),
    "vectorized gradients": """
def of_example(example):
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(errors(example[0][None], example[1][None]))
    return tape.gradient(loss, variables)

loss = tf.reduce_mean(errors())
gradients = [tf.reduce_mean(clipped(g), 0) for g in tf.vectorized_map(of_example, (x, y))]
""",
    "seeds per example": """
with tf.GradientTape() as tape:
    outputs = self(x, training=True)
loss = tf.reduce_mean(tf.square(y - outputs))
gradients = tape.gradient(outputs, variables, output_gradients=0.1 * (outputs - y))
""",
    "normalized seeds": """
with tf.GradientTape() as tape:
    outputs = self(x, training=True)
loss = tf.reduce_mean(tf.square(y - outputs))
gradients = tape.gradient(outputs, variables, output_gradients=(outputs - y) / tf.norm(outputs - y))
""",
    "nested tapes": _PENALIZED.format(
        _indented("""
with tf.GradientTape() as inner:
    loss = tf.reduce_mean(errors())
penalty = tf.add_n([tf.reduce_sum(tf.square(g)) for g in inner.gradient(loss, variables)])
""")
    ),
    "Hessian times gradient": f"""
with tf.GradientTape() as outer:
{_indented(_MEAN)}
products = outer.gradient(gradients, variables, output_gradients=gradients, unconnected_gradients="zero")
gradients = [g + 0.5 * product for g, product in zip(gradients, products)]
""",
    "forward mode": _PENALIZED.format(
        _indented("""
with tf.autodiff.ForwardAccumulator(x, tf.ones_like(x)) as forward:
    outputs = self(x, training=True)
penalty = tf.reduce_mean(tf.square(forward.jvp(outputs)))
""")
    ),
    "forward gradient": """
directions = [tf.sin(variable + 1.0) for variable in variables]
with tf.autodiff.ForwardAccumulator(variables, directions) as forward:
    total = tf.reduce_sum(errors())
loss = 0.1 * total + tf.reduce_mean(y)
gradients = [0.1 * forward.jvp(total) * direction for direction in directions]
""",
    "forward over backward": f"""
with tf.autodiff.ForwardAccumulator(variables, [tf.ones_like(v) for v in variables]) as forward:
{_indented(_MEAN)}
products = forward.jvp(gradients, unconnected_gradients="zero")
gradients = [g + tf.square(product) for g, product in zip(gradients, products)]
""",
    "graph gradients": """
total = tf.reduce_sum(errors())
loss = 0.1 * total + tf.reduce_mean(y)
gradients = [0.1 * g for g in tf.gradients(total, variables)]
""",
    "values taken before the tape": _PENALIZED.format(_indented("penalty = tf.reduce_sum(tf.cos(variables[0]))")),
    "recomputed": _PENALIZED.format(
        _indented("penalty = tf.reduce_mean(tf.recompute_grad(tf.sin)(self(x, training=True)))")
    ),
    "clipped backward pass": _with_backward("tf.reduce_mean(changed(errors()))", "tf.minimum(dy, 0.02 + 0 * dy)"),
    "clipped backward pass of a weight": _with_backward(
        "tf.reduce_mean(errors() * changed(tf.identity(variables[-1])))", "clipped(10 * dy)"
    ),
    "clipped backward pass of a mean": _with_backward(
        "tf.square(changed(tf.reduce_mean(errors())))", "clipped(dy)"
    ),
}  # fmt: skip
STEPS = {name: _MODEL.format("\n" + _indented(body, 2)) for name, body in _BODIES.items()}
