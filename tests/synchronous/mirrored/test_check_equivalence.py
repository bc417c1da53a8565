"""`check_equivalence` under MirroredStrategy."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import planted_faults
from tests.support.planted_faults import examples, make_model
from tfdist_ext._src.checkpoint.workers.participants import Alone
from tfdist_ext._src.tools.diagnostics.equivalence import input_coverage, step_batches
from tfdist_ext.diagnostics import check_equivalence


@pytest.fixture
def strategy():
    return tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"], match_single_device=False)


@pytest.mark.ci_cases("normalization-float32")
@pytest.mark.parametrize(
    ("case", "dtype"),
    planted_faults.cases(["zero_gradient", "normalization", "scaled+dropout"], omit=["unsharded"]),
)
def test_planted_faults_are_named_and_clean_runs_pass(strategy, case, dtype):
    found, text = planted_faults.check(case, dtype, strategy)
    assert found == planted_faults.EXPECTED[case], text


@pytest.mark.full
def test_the_report_names_the_first_variable_and_the_doubled_loss(strategy):
    report = check_equivalence(lambda: make_model("scaled"), examples().batch(8), strategy)
    assert report.first_difference.name.endswith("hidden/kernel") and report.first_difference.step == 1
    (loss,) = (one for one in report.differences if one.kind == "log")
    assert loss.actual == pytest.approx(2 * loss.expected, rel=1e-5)


@pytest.mark.full
def test_repeated_embedding_ids_under_adagrad_are_named(strategy):
    def make():
        model = keras.Sequential([keras.layers.Embedding(3, 2), keras.layers.Dense(1)])
        model.compile(keras.optimizers.Adagrad(0.1), "mse")
        return model

    dataset = tf.data.Dataset.from_tensors((np.arange(8) % 3, np.ones((8, 1), "float32")))
    assert check_equivalence(make, dataset, strategy).likely_causes == ("sparse updates",)


def test_examples_that_cannot_be_matched_are_undetermined(strategy):
    for dataset in (examples().repeat().batch(4), examples().shuffle(19).batch(10, drop_remainder=True)):
        assert input_coverage.check_input(dataset, strategy, Alone(), 100)[0] is None


def test_ragged_sparse_and_string_features_are_supported(strategy):
    ragged = tf.ragged.constant([[1], [2, 3], [], [4], [5]])
    features = {"ragged": ragged, "sparse": ragged.to_sparse(), "word": list("abcde")}
    dataset = tf.data.Dataset.from_tensor_slices(features).batch(2)
    assert input_coverage.check_input(dataset, strategy, Alone(), 100)[0] is True
    joined = step_batches.concatenated(step_batches.chief_batches(dataset, 3, Alone()))
    (batch,) = step_batches.as_dataset([joined], dataset)
    assert (
        batch["ragged"].to_list()
        == tf.RaggedTensor.from_sparse(batch["sparse"]).to_list()
        == ragged.to_list()
    )


def test_calls_that_would_compare_nothing_are_rejected(strategy):
    dataset, model = examples().batch(4), make_model()
    with pytest.raises(ValueError, match="new layers in each call"):
        check_equivalence(lambda: model, dataset, strategy)
    with pytest.raises(ValueError, match="it is empty"):
        check_equivalence(make_model, dataset.take(0), strategy)
    with pytest.raises(ValueError, match="`steps` must be at least 1"):
        check_equivalence(make_model, dataset, strategy, steps=0)
    with strategy.scope(), pytest.raises(ValueError, match="outside `strategy.scope"):
        check_equivalence(make_model, dataset, strategy)
