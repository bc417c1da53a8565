"""The warning that names what differs from one process, on parameter servers."""

import keras
import numpy as np
import pytest

from tests.parameter_server.in_process import models
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import logged

pytestmark = pytest.mark.processes


def compared(cluster, policy, options):
    models.in_double_precision()
    weights = []
    with logged() as lines:
        for strategy in (models.strategy(cluster, policy, **options), None):
            keras.utils.set_random_seed(1)
            with oracle.scope_of(strategy):
                model = models.network(randomness=False)
            model.fit(models.batched(oracle.regression_data(24), 4), shuffle=False, verbose=0)
            weights.append(model.get_weights()[0])
            if options:
                model.evaluate(*oracle.regression_data(8), verbose=0)
                model.predict(oracle.regression_data(8)[0], verbose=0)
    return bool(np.allclose(*weights)), [line for line in lines if "differ from one process" in line]


CASES = {
    "sequential": ("bounded 0", {}, None),
    "rounds": ("synchronous", {}, "each update combines"),
    "delayed": ("asynchronous", {"push_every_steps": 2}, "asynchronous"),
    "rounded": ("bounded 0", {"transfer_dtype": "bfloat16"}, "`transfer_dtype`"),
}


@pytest.mark.parametrize("name", short([], CASES))
def test_a_cause_is_named_if_and_only_if_the_weights_differ(chief, name):
    policy, options, cause = CASES[name]
    is_equal, lines = chief(compared, policy=policy, options=options)
    assert is_equal == (cause is None)
    assert [cause in line for line in lines] == ([True] if cause else [])


def compared_with_repeated_ids(cluster, optimizer, matches):
    models.in_double_precision()
    weights, ids = [], np.array([1, 1, 2, 1, 0, 2, 2, 3])
    with logged() as lines:
        for strategy in (models.strategy(cluster, "bounded 0", match_single_device=matches), None):
            with oracle.scope_of(strategy):
                table = keras.layers.Embedding(4, 1, embeddings_initializer="ones")
                model = keras.Sequential([keras.Input((), dtype="int64"), table])
                model.compile(optimizer, "mse")
            model.fit(models.batched((ids, 9.0 * ids[:, None]), 4), shuffle=False, verbose=0)
            weights.append(model.get_weights()[0])
    return bool(np.allclose(*weights)), [line for line in lines if "differ from one process" in line]


@pytest.mark.parametrize("matches", short([True], [True, False]))
@pytest.mark.parametrize("optimizer", short(["adagrad"], ["adagrad", "sgd"]))
def test_repeated_ids_are_named_without_rounds(chief, optimizer, matches):
    is_equal, lines = chief(compared_with_repeated_ids, optimizer=optimizer, matches=matches)
    assert is_equal == (matches or optimizer == "sgd")
    assert ["repeated embedding IDs" in line for line in lines] == ([] if is_equal else [True])
