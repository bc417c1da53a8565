"""Checks a traced training step for what GPUs need."""

import keras
import numpy as np
import tensorflow as tf


def operations_of(function, *arguments):
    """Returns the operations of a tf.function and of the functions and branches that it calls."""

    def walk(graph):
        yield from graph.get_operations()
        for called in graph._functions.values():
            yield from walk(called.graph)

    return list(walk(function.get_concrete_function(*arguments).graph))


def check_training_step(strategy):
    """Trains a model with sparse gradients, moving statistics and a seed; returns the operations of its step."""
    with strategy.scope():
        model = keras.Sequential(
            [
                keras.Input((2,), dtype="int32"),
                keras.layers.Embedding(8, 3),
                keras.layers.Flatten(),
                keras.layers.BatchNormalization(synchronized=True),
                keras.layers.Dropout(0.5, seed=1),
                keras.layers.Dense(1),
            ]
        )
        model.compile("sgd", "mse")
        model.make_train_function()
    step, operations = model.train_function, []
    devices = [device[-5:] for device in strategy.extended.worker_devices]

    def inspected_step(iterator):
        for component in next(iterator):
            assert [part.device[-5:] for part in component.values] == devices
        logs = step(iterator)
        operations.extend(operations_of(tf.function(step, autograph=False), iterator))
        raise InterruptedError(logs["loss"])

    model.train_function = inspected_step
    examples = np.arange(64, dtype="int32").reshape(32, 2) % 8, np.ones((32, 1), "float32")
    try:
        model.fit(tf.data.Dataset.from_tensor_slices(examples).batch(8), verbose=0)
    except InterruptedError as stop:
        assert np.isfinite(stop.args[0])
    assert not [op.name for op in operations if "PyFunc" in op.type]
    assert sum(op.type == "IteratorGetNext" for op in operations) == len(devices)
    sums_repeated_ids = () if strategy.match_single_device else ("Unique", "UnsortedSegmentSum")
    for kind in ("MatMul", "CollectiveReduceV2", *sums_repeated_ids):
        assert {op.device[-5:] for op in operations if op.type == kind} == set(devices), kind
    # Neither has a GPU implementation for int32.
    assert all(
        op.get_attr("T").is_floating for op in operations if op.type in ("ArgMax", "CollectiveReduceV2")
    )
    return operations
