"""Each example is read once per epoch, or all workers raise an error about their input."""

import shutil

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.test_input import fit_endless_py_dataset
from tests.synchronous.multi_worker.agreement import facts_of, linear_model, make_strategy, train
from tests.synchronous.multi_worker.test_input import AUTO_SHARD, with_policy
from tfdist_ext import errors

pytestmark = pytest.mark.processes
Dataset, Lines = tf.data.Dataset, tf.data.TextLineDataset


@pytest.fixture
def folder(tmp_path):
    """Holds the numbers 0 to 23 in `a`, a copy in `b`, and other numbers under the same file names in `c`."""
    for name, first in (("a", 0), ("c", 50)):
        (tmp_path / name).mkdir()
        for index, numbers in enumerate(np.arange(first, first + 24).reshape(4, 6)):
            np.savetxt(tmp_path / name / f"part{index}", numbers, "%d")
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    return str(tmp_path)


def read(kind, folder):
    strategy = make_strategy()
    rank = strategy.extended.worker_index
    files = [f"{folder}/a/part{index}" for index in range(4)]
    reordered = files[::-1] if rank else files
    lookup = keras.layers.StringLookup(vocabulary=["1", "2"] if rank else ["2", "1"])
    if kind == "marked vocabulary":
        strategy.mark_per_worker(lookup)
    names = Dataset.from_tensor_slices(files)

    def alternate(lines):
        return lines.enumerate().filter(lambda index, _: index % 2 == rank).map(lambda _, line: line)

    dataset = {
        "order": lambda: Lines(reordered),
        "slice": lambda: Lines(files[rank::2]),
        "longer": lambda: Lines(files[: 3 + rank]),
        "shard": lambda: Lines(names.shard(2, rank)),
        "filter": lambda: Lines(names.filter(lambda name: name != files[rank])),
        "interleave": lambda: Dataset.list_files(files[rank:]).interleave(Lines),
        "other content": lambda: Lines(Dataset.list_files(f"{folder}/{'ac'[rank]}/*")),
        "function": lambda: Dataset.from_tensor_slices(reordered).shard(2, rank).flat_map(Lines),
        "vocabulary": lambda: Lines(files).map(lookup),
        "nested vocabulary": lambda: Lines(files).map(tf.function(lambda line: lookup(line))),
        "marked vocabulary": lambda: Lines(files).filter(lambda line: lookup(line) >= 0),
        "copies": lambda: Lines(Dataset.list_files(f"{folder}/{'ab'[rank]}/*")),
        "seeds": lambda: Lines(Dataset.list_files(files, seed=rank + 1)),
        "function of own files": lambda: Lines(files[rank::2]),
        "function of a shuffled list": lambda: Dataset.list_files(files).shard(2, rank).flat_map(Lines),
        "function of two seeds": lambda: Lines(files).shuffle(24, seed=rank + 1).shard(2, rank),
        "function that skips": lambda: Lines(files).shuffle(24).skip(12 * rank).take(12),
        "function that enumerates": lambda: alternate(Lines(files).shuffle(24, seed=rank + 1)),
        "function of shuffled slices": lambda: Lines([files[:3], files[1:]][rank]),
        "function that skips with one seed": lambda: (
            Lines(files).shuffle(24, seed=1).skip(12 * rank).take(12)
        ),
        "function that enumerates first": lambda: alternate(Lines(files)).shuffle(12).take(12 + rank),
        "function that skips in its own files": lambda: (
            Lines(files[rank::2]).shuffle(12).skip(0).take(12 + rank)
        ),
        "function of one seed": lambda: Dataset.list_files(files, seed=1).shard(2, rank).flat_map(Lines),
        "function that shuffles its shard": lambda: names.shard(2, rank).shuffle(2).flat_map(Lines),
    }[kind]().batch(4)
    if kind in ("filter", "seeds"):
        dataset = with_policy(dataset, AUTO_SHARD.FILE)
    try:
        if kind.startswith("function"):
            distributed = strategy.distribute_datasets_from_function(lambda _: dataset)
        else:
            distributed = strategy.experimental_distribute_dataset(dataset)
    except errors.ConfigurationMismatchError as error:
        return facts_of(error)
    except ValueError as error:
        return {"message": str(error)}
    return [int(line) for batch in distributed for line in batch.values[0].numpy()]


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("order", "part3` on worker:1"),
        ("slice", "part1` on worker:1"),
        ("longer", "number of file names is 3 on worker:0 and 4 on worker:1"),
        ("shard", "shard(2, 1) on worker:1"),
        ("filter", "part0` on worker:1"),
        ("interleave", "number of file names is 4 on worker:0 and 3 on worker:1"),
        ("other content", "c/part0` on worker:1"),
        ("function", "part3` on worker:1"),
        ("function of a shuffled list", "`list_files` shuffles"),
        ("function of two seeds", "another order in each input pipeline"),
        pytest.param("function that skips", "by position", marks=pytest.mark.full),
        pytest.param("function that enumerates", "by position", marks=pytest.mark.full),
        pytest.param(
            "function of shuffled slices", "Sort the list before you slice it", marks=pytest.mark.full
        ),
        ("vocabulary", "lookup tables"),
        ("nested vocabulary", "lookup tables"),
    ],
)
def test_different_input_is_an_error_on_every_worker(worker_pool, folder, kind, words):
    first, second = worker_pool.run(read, kind=kind, folder=folder)
    assert first == second
    assert words in first["message"]


@pytest.mark.ci_cases("marked vocabulary")
@pytest.mark.parametrize(
    "kind",
    [
        "copies",
        "seeds",
        "function of own files",
        "function of one seed",
        "function that shuffles its shard",
        "function that skips with one seed",
        "function that enumerates first",
        "function that skips in its own files",
        "marked vocabulary",
    ],
)
def test_equivalent_input_is_read_once(worker_pool, folder, kind):
    first, second = worker_pool.run(read, kind=kind, folder=folder)
    assert sorted(first + second) == list(range(24))


def loop_over_own_order(is_eager):
    strategy = make_strategy()
    model = linear_model(strategy)
    examples = np.random.default_rng(strategy.extended.worker_index).permutation(8).reshape(2, 4, 1)
    dataset = Dataset.from_generator(lambda: examples, output_signature=tf.TensorSpec((None, 1)))

    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(model(x))
        model.optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    def run(batch):
        strategy.run(step, (batch,))

    with pytest.raises(
        (errors.ConfigurationMismatchError, tf.errors.OpError), match="read different examples"
    ):
        (run if is_eager else tf.function(run))(next(iter(strategy.experimental_distribute_dataset(dataset))))
    return int(model.optimizer.iterations)


@pytest.mark.ci_cases("False")
@pytest.mark.parametrize("is_eager", [False, True])
def test_a_custom_loop_does_not_train_on_different_batches(worker_pool, is_eager):
    assert worker_pool.run(loop_over_own_order, is_eager=is_eager) == [0, 0]


def fit_on_changing_shards():
    strategy = make_strategy()
    sizes = iter([[3, 5, 0], [3, 1, 6]][strategy.extended.worker_index])

    def batches():
        yield from [([[1.0]], [[1.0]])] * next(sizes)

    dataset = Dataset.from_generator(batches, output_signature=(tf.TensorSpec((None, 1)),) * 2)
    model = linear_model(strategy)
    model.fit(strategy.distribute_datasets_from_function(lambda _: dataset), epochs=3, verbose=0)
    return int(model.optimizer.iterations)


@pytest.mark.full
def test_a_later_epoch_can_be_longer_than_the_first(worker_pool):
    assert worker_pool.run(fit_on_changing_shards) == [3 + 5 + 6] * 2


def fit_py_dataset():
    return fit_endless_py_dataset(make_strategy())


@pytest.mark.full
def test_a_threaded_py_dataset_is_not_read_between_epochs(worker_pool):
    assert worker_pool.run(fit_py_dataset) == [([0.5, 2.5, 4.5], 6)] * 2


def fit_on_two_batch_sizes(distributed):
    def make():
        context, queries = keras.Input((3,)), keras.Input((3,))
        outputs = keras.layers.Dense(1, dtype="float64")(queries - keras.ops.mean(context, axis=0))
        model = keras.Model((context, queries), outputs)
        model.compile("sgd", "mse", metrics=["mae"])
        return model

    examples = Dataset.from_tensor_slices(np.random.default_rng(0).normal(size=(12, 3)))
    data = Dataset.zip(examples.batch(3), examples.batch(5))
    return train(distributed, make, data.map(lambda context, queries: ((context, queries), queries[:, :1])))


@pytest.mark.full
def test_a_compiled_loss_on_batches_of_two_sizes_equals_one_device(worker_pool):
    (expected,) = worker_pool.run(fit_on_two_batch_sizes, num_workers=1, distributed=False)
    for actual in worker_pool.run(fit_on_two_batch_sizes, distributed=True):
        oracle.assert_same_run(actual, expected)
