"""Runs one case of the matrix in one layout, inside a worker process."""

import contextlib
import dataclasses
import functools

import keras
import numpy as np

import tfdist_ext
from tests.conformance import places
from tests.conformance.matrix import elastic
from tests.conformance.matrix.cases import BATCH_SIZE, CASES, COLLECTIVES
from tests.support.one_device import in_written_order
from tfdist_ext import events

# A process keeps TensorFlow's collectives, and with them the cluster of its first case.
first_cluster = functools.cache(tfdist_ext.cluster.resolve)


def over_tensorflow_collectives():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(first_cluster(), all_reduce="tensorflow")
    assert strategy.num_replicas_in_sync == 4
    return strategy


def over_mpi():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(all_reduce="mpi")
    assert strategy.extended.backend == "MPI"
    return strategy


MPI = "mpi 3"
LAYOUTS = {
    **places.PLACES,
    "workers 3": dataclasses.replace(places.PLACES["workers"], num_workers=3),
    "workers 2x2": dataclasses.replace(places.PLACES["workers"], devices=2),
    elastic.LAYOUT: dataclasses.replace(places.PLACES["workers"], num_workers=4, make=elastic.strategy),
    COLLECTIVES: dataclasses.replace(places.PLACES["workers"], devices=2, make=over_tensorflow_collectives),
    MPI: dataclasses.replace(places.PLACES["workers"], num_workers=3, make=over_mpi),
}


def run_case(name, layout):
    """Returns the weights, optimizer state, training logs and evaluation logs of a case."""
    case, place = CASES[name], LAYOUTS[layout]
    if layout == elastic.LAYOUT and elastic.is_absent():
        return None
    keras.config.set_floatx(case.floatx)
    keras.utils.set_random_seed(11)
    strategy = place.make()
    with place.scope(strategy):
        model = case.reference() if strategy is None and case.reference else case.model()
    planned = []
    with contextlib.ExitStack() as stack:
        if strategy is None:
            stack.enter_context(in_written_order())
        listener = events.subscribe(lambda name, fields: name == "step_planned" and planned.append(fields))
        stack.callback(events.unsubscribe, listener)
        history, evaluation = case.train(model, case, BATCH_SIZE // place.batches_a_step)
    optimizers = [
        value for _, value in sorted(vars(model).items()) if isinstance(value, keras.optimizers.Optimizer)
    ]
    # A strategy also builds a compiled optimizer that a custom step never uses.
    optimizers = [optimizer for optimizer in optimizers if optimizer.iterations.numpy()]
    assert optimizers
    return {
        "serial": [fields["reason"] for fields in planned if not fields["data_parallel"]],
        "weights": [np.asarray(weight) for weight in model.get_weights()],
        "optimizer": [np.asarray(v.numpy()) for optimizer in optimizers for v in optimizer.variables],
        "history": {key: np.asarray(values) for key, values in history.items()},
        "evaluation": {key: np.asarray(value) for key, value in evaluation.items()},
    }
