"""Workers send each ID of a replicated table once, and still count its occurrences as Keras does."""

import keras
import numpy as np
import pytest
from keras import layers, optimizers

from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker import agreement
from tfdist_ext._src.collectives import bundles
from tfdist_ext._src.sharding import repeats

pytestmark = pytest.mark.processes


class SignSGD(optimizers.SGD):
    def update_step(self, gradient, variable, learning_rate):
        self.assign_sub(variable, keras.ops.multiply(keras.ops.sign(gradient), learning_rate))


# Each optimizer, and whether it needs the gradient of every occurrence.
OPTIMIZERS = {
    "adam": (lambda: optimizers.Adam(0.05), False),
    "adam without momentum": (lambda: optimizers.Adam(0.05, beta_1=0.0), False),
    "amsgrad": (lambda: optimizers.Adam(0.05, amsgrad=True), False),
    "adamw": (lambda: optimizers.AdamW(0.05, weight_decay=0.1, use_ema=True), False),
    "clipnorm": (lambda: optimizers.Adam(0.05, clipnorm=0.01), False),
    "global_clipnorm": (lambda: optimizers.Adagrad(0.05, global_clipnorm=0.01), False),
    "adagrad": (lambda: optimizers.Adagrad(0.05), False),
    "rmsprop": (lambda: optimizers.RMSprop(0.01, momentum=0.5), False),
    "nadam": (lambda: optimizers.Nadam(0.05), False),
    "ftrl": (lambda: optimizers.Ftrl(0.05), False),
    "sgd": (lambda: optimizers.SGD(0.05, momentum=0.5), False),
    "accumulation": (lambda: optimizers.Adam(0.05, gradient_accumulation_steps=2), False),
    "clipvalue": (lambda: optimizers.Adam(0.05, clipvalue=0.01), True),
    "adamax": (lambda: optimizers.Adamax(0.05), True),
    "subclass": (lambda: SignSGD(0.05), True),
}
LENGTH = 16


def train(name, distributed, run_eagerly=False):
    def build():
        ids = keras.Input((LENGTH,), dtype="int64")
        # Two tables share their operations, and the first is large enough for Adam's fused kernel.
        found = [layers.Embedding(*shape)(ids) for shape in ((1024, 4), (9, 4), (9, 3))]
        model = keras.Model(ids, layers.Dense(1)(layers.Flatten()(layers.Concatenate()(found))))
        model.compile(OPTIMIZERS[name][0](), "mse", run_eagerly=run_eagerly)
        return model

    def counted(group, arrays, name):
        # The rows of sums or of occurrences. A message of `Squares` has five arrays for each stack.
        sent.append(sum(map(len, arrays[2::5] if name.endswith("squares") else arrays[::2])))
        return all_gather(group, arrays, name)

    sent, all_gather = [], bundles.all_gather
    keras.config.set_floatx("float64")
    random = np.random.default_rng(0)
    # The last batch leaves a worker without examples.
    data = oracle.batched((np.minimum(random.zipf(1.5, (17, LENGTH)), 8), random.normal(size=(17, 1))), 8)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(bundles, "all_gather", counted)
        run = agreement.train(distributed, build, data)
    return run | {"sent": sent}


@pytest.mark.ci_cases("adam")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_workers_equal_one_device(worker_pool, name):
    (expected,) = worker_pool.run(train, num_workers=1, name=name, distributed=False)
    first, second = worker_pool.run(train, name=name, distributed=True)
    # Adam divides by roots near its epsilon of 1e-7, which magnifies the rounding errors of `oracle.TOLERANCE`.
    oracle.assert_same_run(first, expected, 1e-9)
    assert oracle.largest_difference(first, second) == 0


@pytest.mark.full
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_id_is_sent_once_unless_the_optimizer_needs_each_occurrence(worker_pool, name):
    (expected,) = worker_pool.run(train, num_workers=1, name=name, distributed=False, run_eagerly=True)
    first, _ = worker_pool.run(train, name=name, distributed=True, run_eagerly=True)
    oracle.assert_same_run(first, expected, 1e-9)
    # Three tables, and four examples on each worker with at most eight distinct IDs.
    assert max(first["sent"]) == 3 * 4 * LENGTH if OPTIMIZERS[name][1] else 0 < max(first["sent"]) <= 3 * 8


@pytest.mark.full
@pytest.mark.parametrize("kernels", ["0", "1"])
@pytest.mark.parametrize(("count", "width"), [(0, 2), (1, 3), (5000, 3), (5000, 4)])
def test_sums_and_squares(monkeypatch, kernels, count, width):
    monkeypatch.setenv("TFDIST_EXT_KERNELS", kernels)
    random = np.random.default_rng(0)
    # Small integers have exact sums in any order.
    ids, rows = random.zipf(1.3, count) % 900, random.integers(-9, 9, (count, width)).astype("float32")
    own = repeats.distinct(ids, np.arange(1), np.array([count]))
    sums, repeated, squares = repeats.sums_and_squares(rows, own)
    by_id = [rows[ids == value] for value in own.values]
    assert sums.tolist() == [one.sum(0).tolist() for one in by_id]
    assert repeated.tolist() == [index for index, one in enumerate(by_id) if len(one) > 1]
    assert squares.tolist() == [np.square(one).sum(0).tolist() for one in by_id if len(one) > 1]
