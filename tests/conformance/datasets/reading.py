"""What does a process read of a pipeline: alone, as one of several workers, for parameter servers, and after a cut?"""

import os
import pathlib
import traceback

import tensorflow as tf

import tfdist_ext
from tests.conformance.datasets import programs
from tests.conformance.datasets.recipe import Situation
from tfdist_ext._src.checkpoint.state.input_piece import input_piece
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset

SEED = 7
NUM_SHARDS = 3
PASSES = 3
PACKAGE = str(pathlib.Path(tfdist_ext.__file__).parent)


def read_all(place, names, files, folder):
    """Returns program -> what this process read of it, or its error.

    Args:
        place: A name in `PLACES`.
        names: The programs.
        files: Where `files.write` wrote.
        folder: An empty folder that all processes of the place share.
    """
    read = PLACES[place]()
    results = {}
    for number, name in enumerate(names):
        own = os.path.join(folder, str(number))
        os.makedirs(own, exist_ok=True)
        seed = SEED if programs.is_seeded(name) else None
        tf.random.set_seed(None)
        try:
            results[name] = read(name, Situation(files, own, seed, in_order=place == "one device"))
        except Exception as error:
            results[name] = error_of(error)
    return results


def error_of(error):
    """Returns an exception as plain values: where it was raised says whether the package refused."""
    raised_in = traceback.extract_tb(error.__traceback__)[-1].filename
    return {"error": f"{type(error).__name__}: {error}"[:2000], "ours": raised_in.startswith(PACKAGE)}


def _alone():
    def read(name, situation):
        dataset = programs.make(name, situation)
        return {"passes": [[batch.numpy().tolist() for batch in dataset] for _ in range(PASSES)]}

    return read


def _as_a_worker():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()

    def read(name, situation):
        distributed = strategy.experimental_distribute_dataset(programs.make(name, situation))
        passes = [
            [strategy.experimental_local_results(batch)[0].numpy().tolist() for batch in distributed]
            for _ in range(PASSES)
        ]
        return {"policy": distributed.sharding.policy, "passes": passes}

    return read


def _for_servers():
    def read(name, situation):
        distributed = WorkerDataset.from_dataset(programs.make(name, situation), NUM_SHARDS)
        return {"passes": [_shards(iter(distributed)) for _ in range(PASSES)]}

    return read


def _shards(data):
    """Reads a pass; its first batches are read by one worker each, and all others by the worker next to it."""
    readers = [ShardReader("/CPU:0") for _ in range(NUM_SHARDS)]
    batches = []
    for position in range(1000):
        for shard in range(NUM_SHARDS):
            if data.feed is not None:
                batch = data.feed.get(shard, position)
            else:
                reader = readers[(shard + (position > 0)) % NUM_SHARDS]
                batch = next(reader.at(data, shard, position), None)
            if batch is None:
                return batches
            batches.append(batch.numpy().tolist())
    raise AssertionError("The pass does not end.")


def _after_a_cut():
    def read(name, situation):
        piece = input_piece(InputPosition(programs.make(name, situation)))
        if not piece.captured:
            return {"error": piece.reason, "ours": True}
        rows, states = _read_on(name, situation)
        for cut, state in states.items():
            after, _ = _read_on(name, situation, state)
            if after != rows[cut:]:
                return {"difference": f"{after} follows after {cut} batches, instead of {rows[cut:]}"}
        return {"difference": ""}

    return read


def _read_on(name, situation, state=None):
    """Reads to the end, from the beginning or from a state; returns the rows, and states by the batches before them."""
    position = InputPosition(programs.make(name, situation))
    if state is not None:
        position.load(state, within=True)
    rows, states, seen = [], {}, set()
    for of_pass in range(0 if state is None else state.num_opened - 1, PASSES):
        for batch in position.dataset:
            rows.append((of_pass, batch.numpy().tolist()))
            if of_pass in (0, PASSES - 1) and of_pass not in seen:
                seen.add(of_pass)
                states[len(rows)] = position.state()
    return rows, states


PLACES = {
    "one device": _alone,
    "workers": _as_a_worker,
    "servers": _for_servers,
    "resumed": _after_a_cut,
}
