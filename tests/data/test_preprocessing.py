"""Each example is preprocessed once per cluster. The reference is the unchanged pipeline; ranks are simulated."""

import itertools
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.checkpoint.format.saved_position import SavedPosition
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.data.preprocessing import costs, deferral, skipping
from tfdist_ext._src.data.replicas import early_split
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.step.inputs.shares import Shares

pytestmark = pytest.mark.ci
Dataset = tf.data.Dataset
GROUP = types.SimpleNamespace(rank=0, all_gather_bytes=lambda payload, name: [payload], task_names=["a", "b"])


def numbers():
    return Dataset.range(17).map(lambda i: tf.cast(i, tf.float32) * [1.0, 2.0])


def images():
    return numbers().map(lambda x: x[0] + tf.reshape(tf.range(12.0), [2, 2, 3]))


def augment(image):
    return tf.image.random_crop(tf.image.random_flip_left_right(image, seed=1), [1, 2, 3], seed=2)


def parsed():
    records = [
        tf.train.Example(features={"feature": {"x": {"int64_list": {"value": [i]}}}}) for i in range(17)
    ]
    batches = Dataset.from_tensor_slices([record.SerializeToString() for record in records]).batch(4)
    return batches.map(lambda batch: tf.io.parse_example(batch, {"x": tf.io.FixedLenFeature([], tf.int64)}))


SPLIT = {
    "shuffle_map_repeat": lambda: Dataset.range(9).shuffle(9, seed=1).map(lambda i: -i).repeat(2).batch(4),
    "augmented": lambda: images().map(augment).shuffle(5, seed=1).batch(4).repeat(2).prefetch(1),
    "zip": lambda: Dataset.zip({"x": numbers(), "y": Dataset.range(15)}).skip(1).batch(4, True),
    "map_shuffle_repeat": lambda: numbers().shuffle(9, seed=1).map(lambda x: x).repeat(2).batch(4),
    "random_layer": lambda: images().map(keras.layers.RandomFlip(seed=1)).batch(4),
    "random_layer_on_batches": lambda: images().batch(4).map(keras.layers.RandomFlip(seed=1)),
    "scaled_batches": lambda: numbers().batch(4).map(lambda x: (x / 2, x[:, 0])),
    "static_batches": lambda: numbers().batch(4, True).map(lambda x: x / 2),
    "parsed_batches": parsed,
    "varying_shapes": lambda: Dataset.range(17).map(tf.range).cache().map(tf.reduce_sum).batch(4),
    "ragged": lambda: Dataset.range(17).map(lambda i: tf.ragged.range([i, 2])).batch(4),
    "fixed_padding": lambda: Dataset.range(17).map(tf.range).padded_batch(4, [20]),
    "lookup": lambda: Dataset.range(17).map(keras.layers.IntegerLookup(vocabulary=[3, 9])).batch(4),
}
UNSPLIT = {
    "centered": lambda: numbers().batch(4).map(lambda x: x - tf.reduce_mean(x, 0)),
    "reversed": lambda: numbers().batch(4).map(lambda x: x[::-1]),
    "by_position": lambda: numbers().batch(4, True).map(lambda x: x[:, 0] * tf.range(4.0)),
    "padded": lambda: Dataset.range(17).map(tf.range).padded_batch(4),
    "filtered": lambda: numbers().filter(lambda x: x[0] > 1).batch(4),
    "dependent_draws": lambda: (
        Dataset.range(17).map(lambda i: tf.reduce_sum(tf.random.normal([i], seed=1))).batch(4)
    ),
}
PIPELINES = {**SPLIT, **UNSPLIT}


def cases(names):
    return [pytest.param(name, marks=[pytest.mark.full] * (index > 2)) for index, name in enumerate(names)]


def examples(batch):
    leaves = tf.nest.flatten(batch)
    columns = [x.to_list() if isinstance(x, tf.RaggedTensor) else x.numpy().tolist() for x in leaves]
    return list(zip(*columns, strict=True))


def passes(dataset, count=2):
    return [[examples(batch) for batch in dataset] for _ in range(count)]


def local(dataset, replica_ids, num_replicas):
    plan = early_split.plan(dataset, GROUP)
    return early_split.local_pipeline(
        plan, plan.source, replica_ids, Shares.even(num_replicas // len(replica_ids), len(replica_ids))
    )


def counted(calls):
    def load(index):
        calls.append(int(index))
        return index

    loaded = Dataset.range(40).map(
        lambda i: tf.reshape(tf.numpy_function(load, [i], tf.int64, stateful=False), [])
    )
    return loaded.shuffle(40, seed=1)


@pytest.mark.full
@pytest.mark.parametrize("name", cases(SPLIT))
def test_replicas_receive_the_single_device_batches(name):
    workers = [local(SPLIT[name](), [rank, rank + 2], 4) for rank in range(2)]
    for expected in passes(SPLIT[name]()):
        for batch, ((a, c), first), ((b, d), second) in zip(expected, *workers, strict=True):
            parts = list(map(examples, (a, b, c, d)))
            assert sum(parts, []) == batch
            assert list(first) == list(second) and list(first[:-1]) == list(map(len, parts))


@pytest.mark.ci_cases("centered")
@pytest.mark.parametrize("name", UNSPLIT)
def test_stages_that_need_other_examples_are_not_split(name):
    assert early_split.plan(UNSPLIT[name](), GROUP) is None


@pytest.mark.parametrize("num_workers", [2, 4, pytest.param(8, marks=pytest.mark.full)])
def test_synchronous_workers_preprocess_each_example_once(num_workers):
    calls = []
    for rank in range(num_workers):
        list(local(counted(calls).batch(16), [rank], num_workers))
    assert sorted(calls) == list(range(40))


@pytest.mark.full
def test_image_directories_are_split_before_decoding(tmp_path):
    for index in range(4):
        tf.io.write_file(f"{tmp_path}/{index}/a.png", tf.io.encode_png(np.full((2, 2, 3), index, "uint8")))
    dataset = keras.utils.image_dataset_from_directory(
        tmp_path, batch_size=4, image_size=(2, 2), shuffle=False
    )
    expected = examples(next(iter(dataset)))[2:]
    (tmp_path / "0/a.png").unlink()
    ((parts, _),) = local(dataset, [1], 2)
    assert examples(parts) == expected


def test_obstacles_name_the_stage_and_the_remedy():
    stateful = Dataset.range(4).map(lambda i: tf.numpy_function(abs, [i], tf.int64))
    assert "stateful=False" in deferral.defer(stateful.batch(2)).obstacle
    assert "`cache()` needs every element. Move" in deferral.defer(counted([]).cache().batch(2)).obstacle


@pytest.mark.parametrize(
    "name", cases(name for name in PIPELINES if not name.startswith(("random_", "lookup")))
)
def test_parameter_server_workers_read_the_single_device_batches(name):
    distributed = WorkerDataset.from_dataset(PIPELINES[name](), 2)
    readers = [ShardReader("/CPU:0"), ShardReader("/CPU:0")]
    for expected in passes(PIPELINES[name]()):
        data = iter(distributed)
        for index, batch in enumerate(expected):  # The second reader takes over in mid-pass.
            assert examples(next(readers[index > 2].at(data, index % 2, index // 2))) == batch


@pytest.mark.parametrize("num_workers", [2, 4, 8])
def test_parameter_server_workers_open_only_their_own_files(num_workers, tmp_path):
    paths = [tmp_path / str(index) for index in range(32)]
    dataset = Dataset.from_tensor_slices(list(map(str, paths))).map(tf.io.read_file).batch(2).prefetch(1)
    own = [path for index, path in enumerate(paths) if index // 2 % num_workers == 1][2:]
    for path in own:
        path.write_text(path.name)
    batches = ShardReader("/CPU:0").at(iter(WorkerDataset.from_dataset(dataset, num_workers)), 1, 1)
    assert [name.decode() for batch in batches for name in batch.numpy()] == [path.name for path in own]


def resumed(create, num_batches):
    first, second = InputPosition(create()), InputPosition(create())
    list(first.dataset)
    iterator = iter(first.dataset)
    list(itertools.islice(iterator, num_batches))
    second.load(first.state(), within=True)
    list(iterator)
    return second.dataset


@pytest.mark.parametrize("name", cases(PIPELINES))
def test_resume_continues_with_the_same_batches(name):
    _, second, third = passes(PIPELINES[name](), 3)
    assert passes(resumed(PIPELINES[name], 3)) == [second[3:], third]


def test_resume_does_not_preprocess_skipped_batches():
    calls = []
    dataset = resumed(lambda: counted(calls).repeat(2).batch(1), 70)
    calls.clear()
    assert sum(1 for _ in dataset) == 10
    assert len(calls) == 11  # The last consumed batch is read again.


def test_a_long_replay_logs_its_progress(caplog):
    now = [0.0]
    progress = skipping.Progress(9, lambda: now[0])
    progress.report(1)
    now[0] = 60.0
    progress.report(2)
    assert "2 of 9" in caplog.text and "1 of 9" not in caplog.text


def test_earlier_parameter_server_checkpoints_keep_their_order():
    def third_pass(state):
        dataset = Dataset.range(6).shuffle(6, seed=3).repeat(2).map(lambda i: i + 1).batch(4)
        distributed = WorkerDataset.from_dataset(dataset, 1)
        distributed.skips_odd_passes = True
        position = InputPosition(dataset)
        position.load(SavedPosition.parse(state), within=True)
        batches = ShardReader("/CPU:0").at(position.open(distributed), 0, 1)
        return [batch.numpy().tolist() for batch in batches], position.state().to_plain()

    state = {"how": "replay", "num_opened": 3, "num_batches": 1, "variables": {}, "variables_at_opening": {}}
    state["leases"] = {"shards": [{"position": 1}], "pending": []}
    batches, saved_again = third_pass(state)
    assert batches == third_pass(saved_again)[0] == [[1, 6, 1, 3], [5, 6, 2, 4]]  # Read with late 0.1.0.
    assert third_pass({**state, "layout": {}})[0] != batches


@pytest.mark.full
def test_tfds_is_split_before_parsing(tmp_path, monkeypatch):
    tfds = pytest.importorskip("tensorflow_datasets")
    monkeypatch.setattr(tfds.core.utils.gcs_utils, "_is_gcs_disabled", True)
    from tfdist_ext._src.data.uci_digits import UciDigits

    builder = UciDigits(data_dir=str(tmp_path))
    builder.download_and_prepare()
    config = tfds.ReadConfig(try_autocache=False)
    dataset = builder.as_dataset(split="test[:8]", as_supervised=True, read_config=config).batch(8)
    assert not costs.is_expensive(early_split.plan(dataset, GROUP).source)
    ((parts, _),) = local(dataset, [1], 2)
    assert examples(parts) == examples(next(iter(dataset)))[4:]
