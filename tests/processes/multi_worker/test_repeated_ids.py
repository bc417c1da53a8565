"""Workers send each ID of a replicated table once, and still count its occurrences as Keras does."""

import keras
import numpy as np
import pytest
from keras import layers, optimizers

from tests.processes.multi_worker import agreement
from tests.single_host import oracle
from tfdist_ext.collectives.host_ops import HostCollectives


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

    def counted(self, gradients, name):
        sent.append(sum(keras.ops.size(gradient.indices) for gradient in gradients))
        return gather_rows(self, gradients, name)

    sent, gather_rows = [], HostCollectives.gather_rows
    keras.config.set_floatx("float64")
    random = np.random.default_rng(0)
    # The last batch leaves a worker without examples.
    data = oracle.batched((np.minimum(random.zipf(1.5, (17, LENGTH)), 8), random.normal(size=(17, 1))), 8)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(HostCollectives, "gather_rows", counted)
        run = agreement.train(distributed, build, data)
    return run | {"sent": list(map(int, sent)) if run_eagerly else None}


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
