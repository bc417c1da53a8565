"""Recurrent layers, which use cuDNN on GPUs, train, evaluate and predict as on one CPU device."""

import functools

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.conformance.matrix import cases, models
from tests.support.gpu_emulator import traffic
from tests.synchronous.mirrored import oracle

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]


class CustomStep(keras.Sequential):
    """Its step is analyzed and checked, unlike that of Keras."""

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return keras.ops.mean(keras.ops.square(y - y_pred))


def lstm():
    return keras.layers.LSTM(3)


# The layer, whether zeros are masked, and the class of the model.
MODELS = {
    "masked LSTM": (lstm, True, keras.Sequential),
    "GRU": (lambda: keras.layers.GRU(3), False, keras.Sequential),
    "bidirectional GRU": (lambda: keras.layers.Bidirectional(keras.layers.GRU(3)), True, keras.Sequential),
    "custom loss": (lstm, True, CustomStep),
    "without cuDNN": (lambda: keras.layers.SimpleRNN(3), True, keras.Sequential),
}


def train(name, num_replicas=None):
    keras.config.set_floatx("float64")
    layer, is_masked, kind = MODELS[name]
    tokens, targets = models.sequence_data()

    def make_model():
        table = keras.layers.Embedding(10, 4, mask_zero=is_masked)
        model = kind([keras.Input((6,), dtype="int32"), table, layer(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.1), "mse")
        return model

    strategy = tfdist_ext.strategy_from_environment() if num_replicas else None
    assert strategy is None or strategy.num_replicas_in_sync == num_replicas
    # The last batch leaves replicas without examples, and cuDNN rejects an empty batch.
    result = oracle.train(strategy, make_model, lambda: cases.uneven_batches((tokens, targets[:, 0]), 4))
    result["predictions"] = result.pop("model").predict(tokens[:5], batch_size=4, verbose=0)
    return result


def train_and_log(**arguments):
    with traffic.recording() as events:
        result = train(**arguments)
    return result, len({event.device for event in events if event.op == "CudnnRNNBackpropV3"})


@pytest.fixture(scope="module")
def reference(worker_pool):
    return functools.cache(lambda name: worker_pool.run(train, num_workers=1, name=name)[0])


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("num_workers", [1, 2])
def test_equals_one_cpu_device(emulated_gpus, reference, num_workers, name):
    arguments = {"num_workers": num_workers, "name": name, "num_replicas": 2 * num_workers}
    for result, num_gpus_with_cudnn in emulated_gpus.call(train_and_log, **arguments):
        oracle.assert_same_run(result, reference(name))
        np.testing.assert_allclose(
            result["predictions"], reference(name)["predictions"], atol=oracle.TOLERANCE
        )
        assert num_gpus_with_cudnn == (0 if name == "without cuDNN" else 2)
