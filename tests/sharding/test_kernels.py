"""The compiled loops, and their NumPy equivalents, agree with TensorFlow's operations on seeded random cases."""

import logging
import sys

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.tiers import short
from tfdist_ext._src.layers.collection import bags, operations
from tfdist_ext._src.sharding import kernels, repeats
from tfdist_ext._src.sharding.members import Members
from tfdist_ext._src.sharding.storage import storage_of

pytestmark = pytest.mark.quick
# Each combination of the vector lengths 16, 4 and 1.
WIDTHS = (1, 3, 4, 7, 16, 18, 20, 71)
DTYPES = short(["float64"], kernels.DTYPES)


@pytest.fixture(params=["compiled", "numpy"])
def each_implementation(request, monkeypatch):
    assert kernels.load() is not None
    monkeypatch.setattr(repeats, "MIN_COMPILED_IDS", 0 if request.param == "compiled" else 2**62)


def assert_close(actual, expected):
    # Up to about 100 terms of size 1 are added in another order.
    np.testing.assert_allclose(actual, expected, rtol=0, atol=200 * np.finfo(np.asarray(expected).dtype).eps)


def random_bags(random, limits, is_valid=True):
    """Has empty bags, features and batches."""
    size, features = random.choice([0, 1, 9]), []
    for limit in limits:
        lengths = random.integers(random.choice([1, 4]), size=size)
        choices = [*random.integers(-limit, limit, 6), 0, limit - 1]
        choices += [] if is_valid else [random.choice([limit, -limit - 1, 2**63 - 1, -(2**63)])]
        features.append(
            tf.RaggedTensor.from_row_lengths(random.choice(choices, lengths.sum()), lengths, validate=False)
        )
    return bags.of_features(features, [None] * len(features), tf.identity, "float64")


@pytest.mark.usefixtures("each_implementation")
def test_deduplication_and_validation():
    random, problems = np.random.default_rng(0), set()
    for case in range(60):
        members = Members.of("layer", "abc", random.choice([1, 5, 1000, 2**60], 3).tolist())
        tables = random.permutation([0, 1, 2, *random.integers(3, size=2)])
        arguments = random_bags(random, members.sizes[tables], case % 2), tables, members, storage_of(None)
        found, expected = (
            kind().distinct(*arguments) for kind in (operations.HostOperations, operations.Operations)
        )
        assert found.problem == expected.problem
        assert (
            len(set(rows := found.rows.numpy())) == len(rows) and ((rows >= 0) & (rows < members.count)).all()
        )
        problems.add(problem := found.problem.numpy())
        if not problem:
            np.testing.assert_array_equal(tf.gather(*found[:2]), tf.gather(*expected[:2]))
    assert len(problems) > 10


@pytest.mark.parametrize("dtype", DTYPES)
def test_pooling_and_its_gradients(dtype):
    random = np.random.default_rng(1)
    for case, width in enumerate(WIDTHS * 6):
        given = random_bags(random, [20] * 3)
        sources, count = tf.cast(given.ids % 20, tf.int32), given.batch_size * 3
        rows, dy, factors = (
            tf.constant(random.normal(size=s), dtype) for s in ((20, width), (count, width), len(sources))
        )
        inputs, results = [rows, factors][: 1 + case // len(WIDTHS) % 2], []
        for kind in (operations.CompiledOperations, operations.Operations):
            with tf.GradientTape() as tape:
                tape.watch(inputs)
                pooled = kind().pool(rows, sources, given.targets, count, *inputs[1:])
            results.append([pooled, *tape.gradient(pooled, inputs, dy)])
        for pair in zip(*results, strict=True):
            assert_close(*pair)


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize(
    "kind", [keras.optimizers.SGD, keras.optimizers.Adagrad, tfdist_ext.optimizers.RowWiseAdagrad]
)
def test_updates(kind, dtype):
    random, loops, scalar = np.random.default_rng(2), kernels.load(), np.dtype(dtype).type
    for width in WIDTHS:
        variable, optimizer = (
            keras.Variable(random.normal(size=(50, width)), dtype=dtype, name="embeddings"),
            kind(0.5),
        )
        optimizer.build([variable])
        expected = [variable, *optimizer.variables[2:]]
        state = [one.numpy() for one in expected]
        for count in (0, 1, 40):
            rows, values = random.permutation(50)[:count], random.normal(size=(count, width)).astype(dtype)
            optimizer.apply([tf.scatter_nd(rows[:, None], values, variable.shape)], [variable])
            loop, *scalars = (loops.adagrad, 0.5, optimizer.epsilon) if state[1:] else (loops.sgd, 0.5)
            loop(rows, values, *map(scalar, scalars), *state)
        for pair in zip(state, expected, strict=True):
            assert_close(*pair)


@pytest.mark.parametrize("invalid", [-1, 3])
def test_an_invalid_row_changes_nothing(invalid):
    table, rows, loops = np.ones((3, 4)), np.array([0, invalid]), kernels.load()
    valid, narrow = np.zeros(2, np.int32), rows.astype(np.int32)
    for call in (
        lambda: loops.sgd(rows, np.ones((2, 4)), 1.0, table),
        lambda: loops.adagrad(rows, np.ones((2, 4)), 1.0, 1.0, table, table),
        lambda: loops.take(np.zeros((3, 4)), rows, table[:2]),
        lambda: repeats.pool(table, narrow, valid, 3),
        lambda: repeats.pool(table, valid, narrow, 3),
        lambda: repeats.pool(table, valid, valid[:1], 3),
    ):
        with pytest.raises(IndexError, match="missing or out of range"):
            call()
    assert (table == 1).all()


@pytest.mark.usefixtures("each_implementation")
@pytest.mark.parametrize("dtype", short(["float16", "float64"], ["float16", *kernels.DTYPES]))
@pytest.mark.parametrize(("size", "limit", "width"), [(0, 1, 2), (1, 1, 1), (500, 40, 3), (500, 2**63, 4)])
def test_repeated_rows_are_added_in_order(size, limit, width, dtype):
    random = np.random.default_rng(0)
    ids, rows = (
        random.choice(random.integers(-limit, limit, 30), size),
        random.random((size, width)).astype(dtype),
    )
    values, _, places = repeats.distinct(ids, np.array([0]), np.array([size]))
    np.testing.assert_array_equal(np.sort(values), np.unique(ids))
    np.testing.assert_array_equal(values[places], ids)
    expected = np.zeros((len(values), width), dtype)
    for place, row in zip(places, rows, strict=True):
        expected[place] += row
    np.testing.assert_array_equal(repeats.sum_rows(np.array_split(rows, 3), places, len(values)), expected)


def test_a_missing_extra_is_reported_once(monkeypatch, caplog, request):
    monkeypatch.setitem(sys.modules, "numba", None)
    kernels._imported.cache_clear()
    request.addfinalizer(kernels._imported.cache_clear)
    with caplog.at_level(logging.WARNING):
        assert [kernels.load(), kernels.load()] == [None, None]
    assert caplog.text.count("pip install 'tfdist_ext[kernels]'") == 1
