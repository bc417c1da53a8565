"""What the chief runs to train on a Parquet file that the workers read."""

import os

import tensorflow as tf

import tfdist_ext
from tests.data.parquet_reader.parquet_programs import BATCH_SIZE, NUM_ROWS, fit
from tests.parameter_server.jobs.counting import counting_model, counts, strategy_of_all
from tfdist_ext._src.data.parquet_reader.stream import Stream


def one_hot(batch):
    return tf.one_hot(batch["id"], NUM_ROWS), tf.cast(batch["id"][:, None], tf.float32)


def count(path, directory, size, pids, stop_at=None, hides_file=False):
    """Returns how often the rows were applied, their mean label, and how many of them the chief has read."""
    # In the first call, the dataset exists before the chief connects to the cluster.
    data = tfdist_ext.data.parquet(path, BATCH_SIZE, shuffle=True, shuffle_buffer_size=16).map(one_hot)
    model = counting_model(
        strategy_of_all(update_policy=tfdist_ext.Asynchronous()), NUM_ROWS, steps_per_execution=size
    )
    if hides_file:
        os.rename(path, f"{path}.hidden")
    read, sizes = Stream.read, []
    Stream.read = lambda self, positions: sizes.append(len(positions)) or read(self, positions)
    try:
        if not fit(model, data, directory, stop_at):
            return None
        error = model.evaluate(data, verbose=0, return_dict=True)["mae"]
    except tf.errors.OpError as failure:
        return f"{type(failure).__name__}: {failure}"
    finally:
        Stream.read = read
    return {"counts": counts(model), "error": error, "read_by_chief": sum(sizes)}
