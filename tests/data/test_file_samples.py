"""Samples tell a stale file from a copy that holds the same examples, at a bounded cost."""

import gzip
import itertools
import os
import zlib

import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.data import file_samples
from tfdist_ext.errors import ConfigurationMismatchError

pytestmark = pytest.mark.quick
RECORDS = [{"task": "worker:0", "host": "one"}, {"task": "worker:1", "host": "two"}]
Dataset = tf.data.Dataset


def lines(count):
    return b"".join(b"%d,1\n" % number for number in range(count))


def records(folder, label=1, order=1, count=3, image_bytes=8, compression=None):
    """Returns a TFRecord file. Python's writers order the features differently in each process."""

    def feature(name, **value):
        return tf.train.Example(features={"feature": {name: value}}).SerializeToString()

    parts = [
        feature("image", bytes_list={"value": [np.random.default_rng(0).bytes(image_bytes)]}),
        feature("label", int64_list={"value": [label, 1 - label]}),
    ]
    with tf.io.TFRecordWriter(str(folder / "records"), compression) as writer:
        for _ in range(count):
            writer.write(b"".join(parts[::order]))
    return (folder / "records").read_bytes()


def agree(folder, first, second):
    entries = []
    for name, content in (("first", first), ("second", second)):
        (folder / name).write_bytes(content)
        entries.append([name, *file_samples.sample(str(folder / name))])
    return file_samples.agree(*entries)


@pytest.mark.parametrize("count", [3, 100_000])
def test_text_files(tmp_path, count):
    text = lines(count)
    windows = text.replace(b"\n", b"\r\n")
    assert agree(tmp_path, text, text) and agree(tmp_path, text, windows)
    assert agree(tmp_path, gzip.compress(text, mtime=1), gzip.compress(text, mtime=2))
    for stale in (b"9" + text[1:], text[:-2] + b"0\n", text + b"0,0\n"):
        assert not agree(tmp_path, text, stale) and not agree(tmp_path, windows, stale)
        for compress in (gzip.compress, zlib.compress):
            assert not agree(tmp_path, compress(text, 1), compress(stale, 1))


def test_the_size_reveals_a_change_between_the_samples(tmp_path):
    text = lines(100_000)
    assert not agree(tmp_path, text, text.replace(b"\n50000,1", b""))


def test_binary_files_of_one_size(tmp_path):
    content = np.random.default_rng(0).bytes(300_000)
    assert agree(tmp_path, content, content) and agree(tmp_path, b"", b"")
    assert not agree(tmp_path, content, content[:-1] + b"?")


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"image_bytes": 500_000},
        {"compression": "GZIP", "image_bytes": 500_000},
        {"compression": "GZIP"},
        {"compression": "ZLIB"},
    ],
)
def test_examples_are_compared_in_any_order_of_features(tmp_path, options):
    original, reordered = records(tmp_path, **options), records(tmp_path, order=-1, **options)
    assert original != reordered and agree(tmp_path, original, reordered)
    assert not agree(tmp_path, original, records(tmp_path, label=0, **options))
    assert not agree(tmp_path, original, records(tmp_path, count=4, **options))


def test_a_rewritten_file_is_sampled_again(tmp_path):
    (path := tmp_path / "a").write_text("1")
    before = file_samples.sample(str(path))
    path.write_text("2")
    os.utime(path, (1, 1))
    assert file_samples.sample(f"file://{path}") not in (before, None)


def test_only_regular_files_are_opened(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for name in (tmp_path / "pipe", tmp_path, tmp_path / "missing", "a\0b", "x" * 5000):
        assert file_samples.sample(str(name)) is None


def test_the_cost_is_bounded():
    paths = file_samples.of_pipeline(tf.data.TextLineDataset([f"missing/{n}" for n in range(20_000)]))
    assert len(paths) == 1024 and all(name == f"missing/{at}" for at, name in paths.items())
    assert len(file_samples.read(paths, clock=lambda: 0.0)) == 1024
    assert len(file_samples.read(paths, clock=itertools.count(step=10).__next__)) == 16


def test_equal_urls_are_not_read_and_copies_can_be():
    with tf.io.gfile.GFile("ram://samples/a", "wb") as file:
        file.write(lines(3))
    assert file_samples.of_pipeline(tf.data.TextLineDataset(["ram://samples/a", "b"])) == {"1": "b"}
    assert file_samples.sample("ram://samples/a").size == 12


@pytest.mark.parametrize("kind", ["sum", "join", "captured"])
def test_paths_that_a_function_completes(tmp_path, kind):
    (tmp_path / "a.txt").write_text("1")
    root = tf.constant(f"{tmp_path}/")
    complete = {
        "sum": lambda name: f"{tmp_path}/" + name + ".txt",
        "join": lambda name: tf.strings.join([str(tmp_path), name + ".txt"], "/"),
        "captured": lambda name: root + name + ".txt",
    }[kind]
    dataset = Dataset.from_tensor_slices(["a"]).map(lambda name: tf.io.read_file(complete(name)))
    assert file_samples.of_pipeline(dataset) == {"0": f"{tmp_path}/a.txt"}


def test_the_error_names_file_and_host_and_its_advice_allows_the_difference():
    first = {"0": ["d/0.csv", 5, "a", ""], "1": ["d/1.csv", 5, "a", ""], "2": ["d/2.csv", 5, "a", ""]}
    second = {"0": ["d/0.csv"], "1": ["d/1.csv", 6, "b", ""], "2": ["d/2.csv", 5, "b", ""]}
    with pytest.raises(ConfigurationMismatchError) as caught:
        file_samples.require_same(RECORDS, [first, second])
    for words in (
        "`d/1.csv` has 5 bytes on worker:0 and 6 on worker:1, and 1 more",
        "host two",
        "='d/*.csv'",
    ):
        assert words in str(caught.value)
    file_samples.require_same([RECORDS[0], {"may_differ": ["d/*.csv"]}], [first, second])
