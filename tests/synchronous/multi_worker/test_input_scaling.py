"""Workers preprocess only their own examples, shard lists of files, and resume without repeating that work."""

import contextlib
import itertools

import keras
import pytest
import tensorflow as tf

from tests.synchronous.multi_worker.agreement import logged, make_strategy
from tests.synchronous.multi_worker.test_input import AUTO_SHARD, steps_of, with_policy
from tests.tools.scripts.resumable_programs import Interruption
from tfdist_ext import errors
from tfdist_ext._src.checkpoint.format.saved_position import SavedPosition
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
Dataset = tf.data.Dataset
EXAMPLES = list(range(100, 148))


@pytest.fixture
def paths(tmp_path):
    for index in range(4):
        (tmp_path / f"{index}.csv").write_text("".join(f"{number}\n" for number in EXAMPLES[index::4]))
    return sorted(map(str, tmp_path.glob("*.csv")))


def pipeline(name, paths, calls, policy="AUTO"):
    def parse(text):
        calls.append(int(text))
        return int(text)

    names = Dataset.list_files(paths, seed=3)
    lines = {
        "memory": lambda: Dataset.from_tensor_slices(list(map(str, EXAMPLES))).shuffle(48, seed=1),
        "reader": lambda: tf.data.TextLineDataset(paths).shuffle(8, seed=1),
        "interleave": lambda: names.interleave(tf.data.TextLineDataset, 2),
        "csv": lambda: tf.data.experimental.CsvDataset(paths, [tf.string]),
        "repeated": lambda: tf.data.TextLineDataset(paths).repeat(),
    }[name]()
    numbers = lines.map(
        lambda text: tf.reshape(tf.numpy_function(parse, [text], tf.int64, stateful=False), [])
    )
    return with_policy(numbers.batch(4, drop_remainder=name == "repeated"), AUTO_SHARD[policy])


def read_and_resume(name, paths, policy):
    strategy, calls, later_calls = make_strategy(), [], []
    first = InputPosition(strategy.experimental_distribute_dataset(pipeline(name, paths, calls, policy)))
    iterator = iter(first.dataset)
    steps = steps_of(itertools.islice(iterator, 9), strategy)
    state = first.state()
    steps += steps_of(iterator, strategy)
    second = InputPosition(
        strategy.experimental_distribute_dataset(pipeline(name, paths, later_calls, policy))
    )
    second.load(state, within=True)
    assert steps_of(second.dataset, strategy) == steps[9:]
    assert len(later_calls) == 8  # Three steps and the last consumed one, of two examples each.
    result = first.plain.sharding.policy, list(calls)
    assert steps_of(second.dataset, strategy) == steps_of(first.dataset, strategy)
    return result


@pytest.mark.ci_cases("interleave-AUTO")
@pytest.mark.parametrize(
    ("name", "policy"),
    [("memory", "AUTO"), *itertools.product(["interleave", "reader", "csv"], ["AUTO", "FILE"])],
)
def test_examples_are_preprocessed_once_and_not_again_on_resume(worker_pool, paths, name, policy):
    (chosen, first), (_, second) = worker_pool.run(read_and_resume, name=name, paths=paths, policy=policy)
    assert chosen == policy.replace("AUTO", "DATA")
    assert sorted(first + second) == EXAMPLES


def read_repeated(paths):
    strategy = make_strategy()
    distributed = strategy.experimental_distribute_dataset(pipeline("repeated", paths, [], "FILE"))
    return distributed.sharding.policy, tf.nest.flatten(steps_of(itertools.islice(distributed, 12), strategy))


def test_repeated_files_can_be_sharded(worker_pool, paths):
    (policy, first), (_, second) = worker_pool.run(read_repeated, paths=paths)
    assert policy == "FILE" and sorted(first + second) == EXAMPLES


def fit_and_resume(name, paths, directory):
    """Earlier releases saved with `AUTO` what `FILE` saves now."""
    strategy = make_strategy()

    def fit(policy, folder, last_step=None):
        with strategy.scope():
            model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="zeros")])
            model.compile(keras.optimizers.SGD(0.5), "mse")
        dataset = pipeline(name, paths, [], policy).map(lambda n: (n[:, None] / 148, n % 5))
        manager = TrainingCheckpointManager(TrainingState(model), f"{directory}/{folder}", save=EverySteps(5))
        Interruption.num_steps, Interruption.last_step = 0, last_step
        callbacks = [Interruption(), manager.keras_callback()]
        with contextlib.suppress(InterruptedError):
            model.fit(dataset, epochs=3, shuffle=False, verbose=0, callbacks=callbacks)
        return [weight.tolist() for weight in model.get_weights()], Interruption.num_steps

    fit("FILE", "resumed", 17)
    fit("AUTO", "resumed", 10)
    (resumed, num_steps), (by_file, _) = fit("AUTO", "resumed"), fit("FILE", "by file")
    assert resumed == by_file != fit("AUTO", "in order")[0]
    assert num_steps == 36 - 20  # The runs were interrupted in steps 17 and 15 + 10.


@pytest.mark.full
@pytest.mark.parametrize("name", ["interleave", "reader"])
def test_a_run_that_was_sharded_by_file_keeps_its_order(worker_pool, paths, tmp_path, name):
    worker_pool.run(fit_and_resume, name=name, paths=paths, directory=str(tmp_path))


def resume_without_layout(paths):
    strategy = make_strategy()
    plain = InputPosition(pipeline("interleave", paths, []))
    list(plain.dataset)
    iterator = iter(plain.dataset)
    list(itertools.islice(iterator, 3))
    stored = plain.state().to_plain()
    del stored["layout"]
    state = SavedPosition.parse(stored)
    start = 2 * strategy.extended.worker_index
    for _ in range(2):  # A checkpoint of the resumed run keeps the policy too.
        position = InputPosition(strategy.experimental_distribute_dataset(pipeline("interleave", paths, [])))
        position.load(state, within=True)
        expected = [[batch.numpy().tolist()[start : start + 2]] for batch in itertools.islice(iterator, 3)]
        assert steps_of(itertools.islice(position.dataset, 3), strategy) == expected
        state = position.state()


@pytest.mark.full
def test_earlier_checkpoints_keep_sharding_by_example(worker_pool, paths):
    worker_pool.run(resume_without_layout, paths=paths)


def predict(paths):
    with make_strategy().scope():
        model = keras.Sequential([keras.Input((), dtype="int64"), keras.layers.Identity()])
    return model.predict(pipeline("interleave", paths, []), verbose=0).tolist()


@pytest.mark.full
def test_predictions_keep_the_order_of_the_files(worker_pool, paths):
    expected = list(pipeline("interleave", paths, []).unbatch().as_numpy_iterator())
    assert worker_pool.run(predict, paths=paths) == [expected] * 2


def fit_on_different_data(differs_in):
    strategy = make_strategy()
    rank = strategy.extended.worker_index
    seed, offset = (rank + 1, 0.0) if differs_in == "order" else (1, float(rank))
    dataset = (
        Dataset.range(16).shuffle(16, seed).map(lambda i: (tf.cast([i], tf.float32) + offset, 1.0)).batch(8)
    )
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    with pytest.raises(errors.ConfigurationMismatchError, match="The workers read different"):
        model.fit(dataset, verbose=0, shuffle=False)


@pytest.mark.full
@pytest.mark.parametrize("differs_in", ["order", "function"])
def test_different_data_is_still_detected(worker_pool, differs_in):
    worker_pool.run(fit_on_different_data, differs_in=differs_in)


def distribute_generator():
    from tfdist_ext._src.data.preprocessing import deferral

    deferral.report_obstacle.cache_clear()
    dataset = Dataset.from_generator(lambda: [[1, 2]], output_signature=tf.TensorSpec([2], tf.int32))
    with logged() as lines:
        make_strategy().experimental_distribute_dataset(dataset.prefetch(1))
    return "".join(lines)


def test_python_loaders_are_reported_with_a_remedy(worker_pool):
    assert "`PyDataset` loads the data in Python. Load it" in worker_pool.run(distribute_generator)[0]


def fit_on_images(name, directory):
    def create():
        if name == "records":
            encoded = tf.data.TFRecordDataset(
                [f"{directory}/{index}.tfrecord" for index in range(2)]
            ).repeat()
        else:
            encoded = (
                Dataset.from_tensor_slices([f"{directory}/a.jpg"] * 9).shuffle(9, seed=1).map(tf.io.read_file)
            )
        decoded = encoded.map(
            lambda data: (tf.image.resize(tf.io.decode_jpeg(data, 3), (2, 2)) / 255, 1), tf.data.AUTOTUNE
        )
        return decoded.batch(4, drop_remainder=name == "records").repeat().prefetch(2)

    strategy, losses = make_strategy(), []
    for scope in (strategy, tf.distribute.get_strategy()):
        with scope.scope():
            dense = keras.layers.Dense(1, kernel_initializer="zeros")
            model = keras.Sequential([keras.Input((2, 2, 3)), keras.layers.Flatten(), dense])
            model.compile("sgd", "mse")
        losses.append(model.fit(create(), steps_per_epoch=4, verbose=0, shuffle=False).history["loss"])
    assert losses[0] == pytest.approx(losses[1], rel=1e-5)  # Float32 sums in another order.
    return strategy.experimental_distribute_dataset(create()).input_layout


@pytest.mark.full
@pytest.mark.parametrize("name", ["jpeg", "records"])
def test_fit_on_encoded_images(worker_pool, tmp_path, name):
    image = tf.io.encode_jpeg(tf.fill([4, 4, 3], tf.constant(99, tf.uint8))).numpy()
    (tmp_path / "a.jpg").write_bytes(image)
    for index in range(2):
        with tf.io.TFRecordWriter(f"{tmp_path}/{index}.tfrecord") as writer:
            writer.write(image)
    assert all(
        layout["splits_early"]
        for layout in worker_pool.run(fit_on_images, name=name, directory=str(tmp_path))
    )
