"""Trains a language model with a sharded optimizer, tensor parallelism or pipeline parallelism.

The lines after `# tfdist_ext:` are all that differs from plain Keras.
"""

import keras

# tfdist_ext:
import tfdist_ext
from examples.large_model.model import build_model, load_text
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

BATCH_SIZE, NUM_MICRO_BATCHES = 32, 4


def print_estimate(width: int, num_blocks: int, num_workers: int) -> None:
    """Prints the memory per worker for every layout."""
    # tfdist_ext: allocates no weights, so the model may be larger than this machine's memory.
    estimates = tfdist_ext.estimate_memory(
        lambda: build_model(width, num_blocks, NUM_MICRO_BATCHES),
        num_workers=num_workers,
        global_batch_size=BATCH_SIZE,
    )
    print(estimates, flush=True)


def train(
    layout: tfdist_ext.Layout, shard_optimizer: bool, width: int, num_blocks: int, epochs: int, directory: str
) -> float:
    """Trains from the latest checkpoint in a directory, if any, and returns the test loss."""
    keras.utils.set_random_seed(1)
    # tfdist_ext:
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(layout=layout, shard_optimizer=shard_optimizer)
    cluster = tfdist_ext.cluster.resolve()
    if cluster.is_chief:
        print_estimate(width, num_blocks, cluster.world_size)
    with strategy.scope():
        model = build_model(width, num_blocks, NUM_MICRO_BATCHES)
    training, test = load_text(BATCH_SIZE)
    # tfdist_ext: each worker saves its shards. An asynchronous save would need memory for a copy of them.
    state = TrainingState(model, training)
    checkpoints = TrainingCheckpointManager(
        state, directory, save=EverySteps(100), keep=LatestN(2), asynchronous=False
    )
    checkpoints.restore_or_initialize()
    print(f"starting from step {state.step}", flush=True)
    model.fit(
        state.dataset, epochs=epochs, shuffle=False, verbose=2, callbacks=[checkpoints.keras_callback()]
    )
    return model.evaluate(test, verbose=0)
