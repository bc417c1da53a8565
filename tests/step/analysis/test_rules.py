"""The analysis classifies functions of a batch, and every classification holds numerically on an uneven split."""

import random

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import ops

from tfdist_ext import batch
from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.analysis.verdict import Kind
from tfdist_ext._src.step.keras import batch_functions, known_code, patches

pytestmark = pytest.mark.quick
GENERATOR = np.random.default_rng(0)
X = GENERATOR.normal(size=(7, 4, 6))
IDS = GENERATOR.integers(0, 4, size=(7, 4)).astype("int32")
W = GENERATOR.normal(size=(6, 6))


@pytest.fixture(autouse=True, scope="module")
def installed():
    patches.install()


def size(x):
    return tf.shape(x)[0]


def dynamic(number):
    return tf.random.uniform([], number, number + 1, tf.int32)


def attention(x, ids):
    heads = tf.transpose(tf.reshape(x, [size(x), -1, 2, 3]), [0, 2, 1, 3])
    causal = tf.linalg.band_part(tf.ones([size(x), 1, 4, 4], x.dtype), -1, 0)
    scores = tf.nn.softmax(tf.matmul(heads, heads, transpose_b=True) - 1e9 * (1 - causal))
    return tf.reshape(tf.einsum("bhqk,bhkd->bqhd", scores, heads), [size(x), -1, 6])


def routed(x, ids):
    chosen = tf.where(ids > 1)
    return tf.tensor_scatter_nd_add(x, chosen, tf.gather_nd(x, chosen) @ W)


def real_and_fake(x, ids):
    labels = tf.concat([tf.ones([size(x), 1, 1], x.dtype), tf.zeros([size(x), 1, 1], x.dtype)], 0)
    return tf.reduce_mean((tf.concat([x, x * x], 0) - labels) ** 2)


def input_gradient(x, reduce):
    with tf.GradientTape() as tape:
        tape.watch(x)
        target = reduce(tf.tanh(x @ W))
    return tape.gradient(target, x)


def in_python(x):
    return tf.ensure_shape(tf.numpy_function(np.tanh, [x], x.dtype), x.shape)


def recurrence(x, step):
    return tf.transpose(tf.scan(step, tf.transpose(x, [1, 0, 2]), tf.zeros_like(x[:, 0])), [1, 0, 2])


FUNCTIONS = {
    Kind.ROWS: {
        "attention": attention,
        "routing": routed,
        "layer normalization": lambda x, i: (
            (x - ops.mean(x, -1, keepdims=True)) / ops.std(x, -1, keepdims=True)
        ),
        "tensordot": lambda x, i: tf.tensordot(x, W, 1),
        "flattened tokens": lambda x, i: tf.reshape(tf.reshape(x, [-1, 6]) @ W, [-1, 4, 6]),
        "take_along_axis": lambda x, i: ops.take_along_axis(x, i[..., None], axis=-1),
        "take": lambda x, i: ops.take(W, i, axis=0),
        "batched gather": lambda x, i: tf.gather(x, i, batch_dims=1),
        "last token": lambda x, i: tf.gather_nd(x, tf.stack([tf.range(size(x)), i[:, 0]], axis=1)),
        "class token": lambda x, i: tf.concat([tf.tile(W[None, :1], [size(x), 1, 1]), x], axis=1),
        "repeated token": lambda x, i: x + ops.repeat(W[None, :1], size(x), axis=0),
        "broadcast": lambda x, i: x + ops.broadcast_to(W[:4], ops.shape(x)),
        "two views": lambda x, i: tf.multiply(*tf.split(tf.concat([x, x + 1], 0) @ W, 2)),
        "sliced views": lambda x, i: tf.concat([x, x + 1], 0)[size(x) :] * x,
        "sort": lambda x, i: tf.sort(x, axis=1) + tf.cast(ops.argsort(x), x.dtype),
        "softmax of a middle axis": lambda x, i: (
            tf.nn.softmax(x, axis=1) + ops.logsumexp(x, 1, keepdims=True)
        ),
        "logsumexp": lambda x, i: tf.reduce_logsumexp(x, axis=-1),
        "crossentropy": lambda x, i: ops.sparse_categorical_crossentropy(i, x, from_logits=True),
        "dense crossentropy": lambda x, i: tf.nn.softmax_cross_entropy_with_logits(tf.nn.softmax(x * x), x),
        "sequence mask": lambda x, i: x * tf.sequence_mask(i, 6, x.dtype),
        "triangle": lambda x, i: ops.tril(ops.matmul(x, ops.swapaxes(x, 1, 2))),
        "diagonal": lambda x, i: tf.linalg.diag_part(x),
        "padding": lambda x, i: ops.roll(ops.pad(x, [[0, 0], [1, 0], [0, 0]]), 1, axis=1),
        "convolution": lambda x, i: tf.nn.conv1d(x, W[None], 1, "SAME"),
        "squeeze of unknown rank": lambda x, i: tf.squeeze(x[:, :1]) * x[:, 1],
        "static batch size": lambda x, i: tf.reshape(x, [x.shape[0], -1]) + tf.ones([x.shape[0], 1], x.dtype),
        "scan over time": lambda x, i: recurrence(x, lambda state, step: tf.tanh(state @ W + step)),
        "map over examples": lambda x, i: tf.map_fn(lambda one: one - tf.reduce_mean(one), x),
        "nested function": lambda x, i: tf.function(lambda v: v @ W)(x),
        "shared condition": lambda x, i: tf.cond(tf.reduce_sum(W) > 0, lambda: x, lambda: x * x),
        "gradient penalty": lambda x, i: input_gradient(x, tf.identity) ** 2,
        "adversarial sign": lambda x, i: tf.sign(input_gradient(x, tf.reduce_mean)),
        "dilated convolution": lambda x, i: ops.conv(x, np.stack([W, W]), dilation_rate=2),
        "slice_update": lambda x, i: ops.slice_update(x, [0, 1, 0], x[:, :1]),
        "median": lambda x, i: ops.median(x, axis=1),
        "cross product": lambda x, i: tf.linalg.cross(x[..., :3], x[..., 3:]),
        "set_diag": lambda x, i: tf.linalg.set_diag(x, x[..., 0]),
        "crops": lambda x, i: tf.image.crop_and_resize(
            x[..., None], tf.cast(i / 4, "float32"), tf.range(size(x)), [2, 2]
        ),
        "frames": lambda x, i: tf.signal.frame(x, 4, 2),
        "batched gather_nd": lambda x, i: tf.gather_nd(x, i[..., None], batch_dims=1),
        "inferred number of views": lambda x, i: tf.reshape(tf.concat([x, -x], 0), [-1, size(x), 24])[1],
        "declared": lambda x, i: batch.per_example(in_python)(x),
    },
    Kind.MEAN: {
        "means and a constant": lambda x, i: tf.reduce_mean(x) - 2 * tf.reduce_mean(x * x) + 3,
        "sum over the batch size": lambda x, i: tf.reduce_sum(x) / tf.cast(size(x), x.dtype),
        "sum over the static batch size": lambda x, i: tf.reduce_sum(x) / x.shape[0],
        "divided first": lambda x, i: tf.reduce_sum(x / tf.cast(tf.size(x), x.dtype)),
        "batch axis first": lambda x, i: tf.reduce_sum(tf.reduce_mean(x, axis=0) @ W),
        "real and fake": real_and_fake,
        "Keras loss": lambda x, i: keras.losses.Huber(dtype="float64")(x, x * x),
    },
    Kind.SUM: {
        "sum over a constant": lambda x, i: tf.reduce_sum(x) / 7,
        "count": lambda x, i: tf.math.count_nonzero(i),
        "masked sum": lambda x, i: tf.reduce_sum(tf.boolean_mask(x, i > 0)),
        "l2_loss": lambda x, i: tf.nn.l2_loss(x),
        "contraction": lambda x, i: tf.einsum("btd,btd->", x, x),
    },
    Kind.NEITHER: {
        "per token": lambda x, i: tf.reduce_sum(x) / tf.reduce_sum(tf.cast(i >= 0, x.dtype)),
        "masked mean": lambda x, i: tf.reduce_mean(tf.boolean_mask(x, i > 0)),
        "root": lambda x, i: tf.sqrt(tf.reduce_mean(x * x)),
        "negligible sum": lambda x, i: tf.reduce_mean(x) + 1e-30 * tf.reduce_sum(x),
        "unbiased": lambda x, i: tf.reduce_sum(x) / tf.cast(size(x) - 1, x.dtype),
        "static root": lambda x, i: tf.reduce_sum(x) / x.shape[0] ** 0.5,
        "maximum": lambda x, i: tf.reduce_max(x),
        "vector": lambda x, i: tf.reduce_mean(x, axis=0),
        "in-batch scores": lambda x, i: tf.reduce_sum(x[:, 0] @ tf.transpose(x[:, 1]), axis=1),
        "accidental broadcast": lambda x, i: tf.reduce_mean((x[:, 0, :1] - x[:, 1, 0]) ** 2),
        "position": lambda x, i: x[:, 0, 0] * tf.cast(tf.range(size(x)), x.dtype),
        "neighbors": lambda x, i: x * tf.roll(x, 1, axis=0),
        "pairs of examples": lambda x, i: tf.reduce_sum(tf.reshape(x, [-1, 48]), axis=1),
        "halves": lambda x, i: tf.reduce_mean(x[: size(x) // 2]),
        "tile against repeat": lambda x, i: tf.reduce_mean(tf.tile(x, [2, 1, 1]) * tf.repeat(x, 2, axis=0)),
        "fixed batch size": lambda x, i: x + X,
        "data-dependent branch": lambda x, i: tf.cond(tf.reduce_any(i > 9), lambda: x, lambda: -x),
        "scan over examples": lambda x, i: tf.scan(tf.add, x),
        "centering in a loop": lambda x, i: recurrence(x, lambda state, step: step - tf.reduce_mean(state)),
        "map that sees the batch": lambda x, i: tf.map_fn(lambda one: tf.reduce_max(one * x), x),
        "gradient of a mean": lambda x, i: tf.tanh(input_gradient(x, tf.reduce_mean)),
        "alternating labels": lambda x, i: tf.reduce_mean(
            tf.concat([x, x * x], 0) * tf.reshape(tf.broadcast_to(W[0, :2], [size(x), 2]), [-1, 1, 1])
        ),
        "dynamic prefix": lambda x, i: tf.reduce_sum(
            tf.slice(tf.reshape(x[:, : dynamic(3)], [-1]), [0], [size(x) * dynamic(2)])
        ),
        "reshape instead of transpose": lambda x, i: tf.reduce_sum(
            tf.reduce_max(
                tf.reshape(tf.transpose(x[..., : dynamic(3)], [1, 0, 2]), [size(x) * dynamic(3), 4]), 1
            )
        ),
        "row numbers through bool": lambda x, i: tf.gather(
            x, tf.cast(tf.cast(tf.range(size(x)), tf.bool), tf.int32)
        ),
        "scaled row numbers": lambda x, i: tf.gather(x, tf.range(size(x)) * tf.fill([size(x)], 0)),
        "examples to space": lambda x, i: tf.batch_to_space(x, [2], [[0, 0]]),
        "shifted update": lambda x, i: tf.reduce_sum(
            ops.slice_update(tf.zeros([2 * size(x), 4, 6], x.dtype), [1, 0, 0], x)
        ),
        "Python": lambda x, i: in_python(x),
        "untraceable": lambda x, i: x.numpy(),
    },
}


def verified_kind(function):
    kind, _ = batch_functions.classify(function, function, [tf.constant(X), tf.constant(IDS)])
    if kind is not Kind.NEITHER:
        parts = (np.s_[:], np.s_[:5], np.s_[5:])
        whole, one, other = (np.asarray(function(tf.constant(X[s]), tf.constant(IDS[s]))) for s in parts)
        if kind is Kind.ROWS:
            combined = np.concatenate([one, other])
        else:
            combined = one + other if kind is Kind.SUM else (5 * one + 2 * other) / 7
        np.testing.assert_allclose(combined, whole, rtol=1e-9, atol=1e-9)
    return kind


@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind in FUNCTIONS for name in FUNCTIONS[kind]])
def test_kind_of_a_function(kind, name):
    assert verified_kind(FUNCTIONS[kind][name]) is kind


def test_a_subclass_that_overrides_a_helper_of_call_is_analyzed():
    class Configured(keras.layers.Conv1D):
        def __init__(self):
            super().__init__(2, 1)

    class Centered(Configured):
        def convolution_op(self, inputs, kernel):
            return super().convolution_op(inputs - ops.mean(inputs, axis=0), kernel)

    assert known_code.is_per_example(Configured())
    assert not known_code.is_per_example(Centered())


# Each takes the current tensor, an earlier one and an axis of the current one.
OPERATIONS = [
    lambda a, b, k: tf.tanh(a),
    lambda a, b, k: a * b,
    lambda a, b, k: a - b + 1,
    lambda a, b, k: a / tf.cast(tf.shape(a)[k], a.dtype),
    lambda a, b, k: a * tf.cast(tf.size(b), a.dtype),
    lambda a, b, k: tf.where(a > 0, a, b),
    lambda a, b, k: tf.reduce_sum(a, k),
    lambda a, b, k: tf.reduce_mean(a, k, keepdims=True),
    lambda a, b, k: tf.reduce_max(a, k),
    lambda a, b, k: tf.cumsum(a, k),
    lambda a, b, k: tf.nn.softmax(a, k),
    lambda a, b, k: tf.reverse(a, [k]),
    lambda a, b, k: tf.transpose(a),
    lambda a, b, k: ops.swapaxes(a, 0, k),
    lambda a, b, k: tf.expand_dims(a, k),
    lambda a, b, k: tf.stack([a, b], k),
    lambda a, b, k: tf.concat([a, b], k),
    lambda a, b, k: tf.split(a, 2, k)[1],
    lambda a, b, k: tf.repeat(a, 2, k),
    lambda a, b, k: tf.tile(a, [1 + (axis == k) for axis in range(a.shape.rank)]),
    lambda a, b, k: tf.pad(a, [[int(axis == k), 0] for axis in range(a.shape.rank)]),
    lambda a, b, k: tf.reshape(a, [-1]),
    lambda a, b, k: tf.reshape(a, [2, -1, 3]),
    lambda a, b, k: tf.reshape(a, [-1, tf.shape(a)[k]]),
    lambda a, b, k: tf.reshape(a, [tf.shape(a)[k], -1]),
    lambda a, b, k: tf.reshape(a, tf.shape(b)),
    lambda a, b, k: tf.broadcast_to(a, tf.shape(b)),
    lambda a, b, k: a[(*[slice(None)] * k, 1)],
    lambda a, b, k: a[None, ..., 1:],
    lambda a, b, k: a[: size(b)],
    lambda a, b, k: tf.gather(a, [1, 0], axis=k),
    lambda a, b, k: tf.boolean_mask(a, b > 0),
    lambda a, b, k: tf.matmul(a, b, transpose_b=True),
    lambda a, b, k: tf.tensordot(a, b, [[k], [k]]),
]


def random_function(choices):
    program = []

    def run(x):
        tensors = [x]
        for operation, earlier, axis in program:
            tensors.append(OPERATIONS[operation](tensors[-1], tensors[earlier], axis))
        return tensors[-1]

    length, rank = choices.randint(2, 6), 3
    while len(program) < length and rank:
        program.append(
            (choices.randrange(len(OPERATIONS)), choices.randint(0, len(program)), choices.randrange(rank))
        )
        try:
            result = run(tf.constant(X))
        except (ValueError, IndexError, tf.errors.OpError):
            result = None
        if result is None or not 0 < result.shape.num_elements() < 2000:
            program.pop()
        else:
            rank = result.shape.rank
    ending = choices.choice([tf.identity, tf.reduce_mean, lambda a: tf.reduce_sum(tf.sin(a))])
    return program, lambda x, ids: ending(run(x))


@pytest.mark.parametrize("count", [60, pytest.param(1000, marks=pytest.mark.full)])
def test_random_programs_are_never_misclassified(count):
    choices, kinds, wrong = random.Random(count), set(), []
    for _ in range(count):
        program, function = random_function(choices)
        try:
            kinds.add(verified_kind(function))
        except (AssertionError, ValueError, tf.errors.OpError):
            wrong.append(program)
    assert not wrong
    assert kinds == set(Kind) - {Kind.IMPURE}  # The programs have no effects.


@pytest.mark.parametrize(
    ("function", "is_same"),
    [
        (lambda x: x * tf.ones_like(x > 0, x.dtype), True),
        (lambda x: x + tf.zeros_like(x > 2, x.dtype), True),
        (lambda x: x * tf.ones_like(x) + tf.zeros_like(x), True),
        (lambda x: x + (tf.ones_like(x) if x.shape[0] is None else tf.zeros(x.shape)), False),
        (lambda x: x + keras.ops.full_like(x, 0.5), True),
        (lambda x: x + (tf.ones(tf.shape(x)) if x.shape[0] is None else tf.zeros(x.shape)), False),
        (lambda x: ops.eye(ops.shape(x)[0]), True),
        (lambda x: ops.tensordot(x, x), True),
        (lambda x: x if x.shape[0] is None else tf.eye(x.shape[0], 3), False),
        (lambda x: x * (1.0 if x.shape[0] is None else 2.0), False),
    ],
)
def test_what_tensorflow_specializes_for_a_static_size_is_no_branch(function, is_same):
    specs = (tf.TensorSpec([size, 3]) for size in (None, 61))
    graphs = (tf.function(function, autograph=False).get_concrete_function(spec).graph for spec in specs)
    assert source_lines.takes_same_path(*graphs) == is_same
