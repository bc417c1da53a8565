"""Gradients are transferred in 16 bits, and everything else exactly."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.collectives.groups import connected, each
from tests.synchronous.multi_worker.agreement import make_strategy
from tfdist_ext import errors
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.rounded_sums import RoundedSums
from tfdist_ext._src.synchronous.gradients.routes import Rounded, Term

pytestmark = pytest.mark.processes
both_dtypes = pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
# Exact in float32, and 1 in both 16-bit types.
NEAR_ONE = 1 + 2.0**-13


def host_of(group):
    return HostCollectives(group, 1 << 20, lambda error: None)


def summed(dtype, by_rank, num_gradients=1):
    """Returns the dense sums, after checking that all ranks agree and counted one step."""

    def work(group):
        sums = RoundedSums(host_of(group), tf.as_dtype(dtype))
        totals = sums.sum_step([[value] for value in by_rank[group.rank]], "step", num_gradients)
        return [tf.convert_to_tensor(total).numpy() for total in totals]

    with connected(len(by_rank), direct_threshold_bytes=0) as groups:
        first, *others = each(groups, work)
        assert {group.step for group in groups} == {1}
    for other in others:
        np.testing.assert_equal(other, first)
    return first


@both_dtypes
def test_only_gradients_are_rounded(dtype):
    values = [
        tf.constant(NEAR_ONE),
        tf.constant(NEAR_ONE, tf.float64),
        tf.constant(NEAR_ONE),
        tf.constant(4097),
    ]
    totals = summed(dtype, [values] * 2, num_gradients=2)
    assert totals == [2, 2, 2 * NEAR_ONE, 8194]
    assert [total.dtype.name for total in totals] == [value.dtype.name for value in values]


@both_dtypes
def test_sums_are_in_float32(dtype):
    # 8192 + 1 is 8192 in both 16-bit types.
    (total,) = summed(dtype, [[tf.fill([3], value)] for value in (8192.0, 1.0, -8192.0)])
    assert total.tolist() == [1, 1, 1]


@both_dtypes
def test_magnitudes_beyond_float16_and_non_finite_values_survive(dtype):
    values = [2.0**120, -(2.0**15), 2.0**-100, 0.0, np.inf, np.nan]
    totals = summed(dtype, [[tf.constant(value) for value in values]] * 2, len(values))
    np.testing.assert_array_equal(totals, 2 * np.array(values))


@both_dtypes
def test_sparse_rows_with_an_empty_worker(dtype):
    def step(*indices):
        rows = tf.fill([len(indices), 1], 65536 * NEAR_ONE)
        return [tf.IndexedSlices(rows, tf.constant(indices, tf.int32), tf.constant([3, 1])), tf.constant(1)]

    total, _ = summed(dtype, [step(2, 2), step(), step(0, 2)])
    assert total.tolist() == [[65536], [0], [3 * 65536]]


def test_early_buckets_are_rounded():
    def work(group):
        route = Rounded(RoundedSums(host_of(group), tf.bfloat16))
        handle, finish = route.start([Term([tf.constant([NEAR_ONE])])], "early", True)
        (total,) = finish(handle)
        return total.dtype, total.numpy().tolist()

    with connected(2) as groups:
        assert each(groups, work) == [(tf.float32, [2])] * 2


@pytest.mark.parametrize("other", [None, tf.float16])
def test_workers_that_disagree_raise(other):
    def work(group):
        dtype, host = [tf.bfloat16, other][group.rank], host_of(group)
        return RoundedSums(host, dtype).sum_step([[1.0]], "step", 1) if dtype else host.sum([1.0], "step")

    with connected(2) as groups:
        for error in each(groups, work):
            assert isinstance(error, errors.SignatureMismatchError) and "transfer_dtype=bfloat16" in str(
                error
            )


@pytest.mark.parametrize(
    "arguments",
    [
        {"transfer_dtype": "int8"},
        {"all_reduce": "tensorflow"},
        {"compression": tfdist_ext.TopK(fraction=0.1)},
    ],
)
def test_unsupported_arguments(arguments):
    with pytest.raises(ValueError, match="`transfer_dtype`"):
        tfdist_ext.MultiWorkerMirroredStrategy(**{"transfer_dtype": "bfloat16", **arguments})


def train(dtype):
    keras.config.set_floatx("float32")
    # One bucket per gradient.
    options = tf.distribute.experimental.CommunicationOptions(bytes_per_pack=1)
    strategy = make_strategy(transfer_dtype=dtype, communication_options=options)
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="zeros")])
        optimizer = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(1.0), initial_scale=2.0**20)
        model.compile(optimizer, lambda y, predicted: y * (1 - predicted))
        custom = keras.optimizers.SGD(1.0)
        custom.build(model.weights)
    data = tf.data.Dataset.from_tensors((tf.ones([2, 1]), tf.fill([2, 1], NEAR_ONE)))
    (loss,) = model.fit(data, verbose=0, shuffle=False).history["loss"]
    after_fit = [weight.item() for weight in model.get_weights()]

    def step():
        custom.apply([tf.fill(weight.shape, NEAR_ONE) for weight in model.weights], model.weights)

    tf.function(lambda: strategy.run(step))()
    return [loss, after_fit, [weight.item() for weight in model.get_weights()]]


@both_dtypes
def test_fit_with_loss_scaling_and_a_custom_loop(worker_pool, dtype):
    # The gradients sum to -NEAR_ONE in `fit` and to 2 * NEAR_ONE in the custom step.
    results = worker_pool.run(train, num_workers=2, devices=1, dtype=dtype)
    assert list(results) == [[NEAR_ONE, [1, 1], [-1, -1]]] * 2
