"""Runs the code that `MirroredStrategy` uses on GPUs on logical CPU devices."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import device_graphs
from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList
from tfdist_ext._src.synchronous import mirrored, tensorflow_collectives
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

DEVICES = ["CPU:1", "CPU:2"]


@pytest.fixture
def strategy(monkeypatch):
    monkeypatch.setattr(mirrored.MirroredExtended, "prefetches_to_devices", True)
    keys = compat.CollectiveKeys(mirrored.next_collective_key_base())
    return tfdist_ext.MirroredStrategy(
        DEVICES, compat.TensorFlowCollectives(DEVICES, 2, compat.CommunicationOptions(), keys)
    )


@pytest.mark.ci_cases("True")
@pytest.mark.parametrize("matches", [True, False])
def test_a_step_stays_on_its_devices(strategy, matches):
    strategy.extended.match_single_device = matches
    device_graphs.check_training_step(strategy)


@pytest.mark.ci_cases("eager")
@pytest.mark.parametrize("wrap", [tf.function, lambda function: function], ids=["graph", "eager"])
def test_sums_of_all_dtypes_are_exact(strategy, wrap):
    pairs = [tf.constant([1.5, 2.0], dtype) for dtype in (tf.float16, tf.bfloat16, tf.float32, tf.float64)]
    pairs += [
        tf.constant([[2**62 + 1, -(2**63), 2**32 - 1], [-2, 1, 1]], tf.int64),
        tf.constant([-(2**31), 5]),
        tf.constant([1 + 2j, 3 - 1j]),
        tf.zeros([2, 0]),
    ]
    sums = wrap(lambda: strategy.extended.sum_over_replicas(list(map(tf.unstack, pairs))))()
    for pair, totals in zip(pairs, sums, strict=True):
        for total in totals:
            np.testing.assert_array_equal(total.numpy(), (pair[0] + pair[1]).numpy(), strict=True)


@pytest.mark.full
def test_shapes_may_change_between_the_iterations_of_a_loop(strategy):
    @tf.function
    def loop():
        total = 0.0
        for size in tf.range(1, 4):
            rows = tf.IndexedSlices(tf.ones([size, 1]), tf.range(size), tf.constant([4, 1]))
            dense, sparse = strategy.extended.sum_over_replicas([[tf.ones([size])] * 2, [rows] * 2])
            total += tf.reduce_sum(dense[0]) + tf.reduce_sum(sparse[1].values)
        return total

    assert float(loop()) == 2 * 2 * (1 + 2 + 3)


def test_a_traced_step_can_be_called_in_a_branch_of_a_loop(strategy):
    double = tf.function(lambda x: strategy.extended.sum_over_replicas([[x, x]])[0][0])
    step = tf.function(lambda x: double(x))

    def body(x):
        return [tf.cond(x > 0, lambda: step(x), lambda: x)]

    loop = tf.function(lambda x: tf.while_loop(lambda x: x < 10, body, [x])[0])
    assert float(loop(step(tf.constant(1.0)))) == 16.0


def test_nccl_packs_have_one_dtype():
    extended = tfdist_ext.MirroredStrategy(DEVICES, tf.distribute.NcclAllReduce()).extended
    assert extended.backend == "NcclAllReduce"
    values = [[tf.ones(2, dtype)] * 2 for dtype in (tf.float32, tf.float64, tf.int32)]
    operations = device_graphs.operations_of(tf.function(lambda: extended.sum_over_replicas(values)))
    dtypes = [op.get_attr("T") for op in operations if op.type == "NcclAllReduce"]
    assert dtypes == [tf.float32] * 2 + [tf.float64] * 2


def test_snapshots_are_in_host_memory(strategy):
    with strategy.scope():
        layer = keras.layers.BatchNormalization()
        layer.build((None, 2))
        counter = tf.Variable(
            1.0, synchronization=tf.VariableSynchronization.ON_READ, aggregation=tf.VariableAggregation.SUM
        )
        root = tf.train.Checkpoint(layer=layer, plain=tf.Variable(1.0), counter=counter)
    entries = VariableList(root).snapshot().entries
    assert len(entries) == 6 and {entry.tensor.device[-5:] for entry in entries} == {"CPU:0"}


@pytest.mark.parametrize("fetch", [None, False, True])
def test_custom_loops_choose_between_prefetching_and_saving_the_iterator(strategy, fetch, tmp_path):
    options = None if fetch is None else tf.distribute.InputOptions(experimental_fetch_to_device=fetch)
    dataset = strategy.experimental_distribute_dataset(tf.data.Dataset.range(6).batch(3, True), options)
    parts = [part for batch in dataset for part in batch.values]
    assert [part.numpy().tolist() for part in parts] == [[0, 1], [2], [3, 4], [5]]
    assert [part.device[-5:] for part in parts[:2]] == (DEVICES if fetch else ["CPU:0"] * 2)
    iterator, has_next = iter(dataset), tf.function(lambda it: it.get_next_as_optional().has_value())
    assert [bool(has_next(iterator)) for _ in range(3)] == [True, True, False]
    assert has_next(iter(dataset)) and has_next.experimental_get_tracing_count() == 1
    if fetch:
        with pytest.raises(ValueError, match="experimental_fetch_to_device=False"):
            tf.train.Checkpoint(iterator=iterator).write(tmp_path / "state")
    else:
        tf.train.Checkpoint(iterator=iterator).write(tmp_path / "state")


def test_strings_stay_on_the_host(strategy):
    dataset = tf.data.Dataset.from_tensors(["a", "b"])
    (batch,) = strategy.experimental_distribute_dataset(dataset, tf.distribute.InputOptions())
    assert [part.device[-5:] for part in batch.values] == ["CPU:0"] * 2


@pytest.mark.full
def test_fit_saves_its_iterator_on_request_and_predicts_in_order(strategy, tmp_path):
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
        model.compile("sgd", "mse")
    x = np.arange(7, dtype="float32")[:, None]
    state = TrainingState(
        model, tf.data.Dataset.from_tensor_slices((x, x)).batch(2), input_position="iterator"
    )
    manager = TrainingCheckpointManager(state, tmp_path, save=tfdist_ext.checkpoint.EverySteps(2))
    model.fit(state.dataset, verbose=0, callbacks=[manager.keras_callback()])
    assert list(tmp_path.rglob("*-iterator.index"))
    np.testing.assert_array_equal(model.predict(x, batch_size=3, verbose=0), x)


@pytest.fixture
def split_gpu(monkeypatch):
    """A visible GPU with four logical devices, which TensorFlow's runtime does not have."""
    cpus = tf.config.get_visible_devices("CPU")
    monkeypatch.setattr(tf.config, "get_visible_devices", lambda kind: cpus)


def test_idle_gpus_are_an_error_unless_devices_are_given(split_gpu):
    for kind in (tfdist_ext.MirroredStrategy, tfdist_ext.MultiWorkerMirroredStrategy):
        with pytest.raises(RuntimeError, match="4 GPU.* visible.*CPU:0.*CUDA_VISIBLE_DEVICES"):
            kind()
    assert tfdist_ext.MirroredStrategy(DEVICES).extended.backend == "local sum"


def test_a_split_gpu_does_not_select_nccl(split_gpu):
    assert tensorflow_collectives.select_implementation(compat.CommunicationOptions()).value == "AUTO"
