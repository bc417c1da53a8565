"""Tensor, pipeline and data parallelism together equal one device in float64, and have portable checkpoints."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import composed, programs

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64"), pytest.mark.full]

BOTH, EIGHT = {"tensor": 2, "pipeline": 2}, {"num_workers": 8}
ZERO, TENSORFLOW = {"shard_optimizer": True}, {"all_reduce": "tensorflow"}
# By name: the arguments of the strategy, the options of the program, and those that only the workers get.
CASES = {
    **{name: (BOTH, {"model": name}, {}) for name in composed.MODELS if name != "random"},
    "plain first": (BOTH, {"model": "plain first", "optimizer": "sgd"}, {}),
    "everything": (BOTH, {"model": "tied", "optimizer": "everything"}, {}),
    "clipnorm": (BOTH, {"model": "tied", "optimizer": "clipnorm"}, {}),
    "weighted": (BOTH, {"reduction": "mean_with_sample_weight", "weighted": True}, {}),
    "eager": (BOTH, {"model": "tied"}, {"run_eagerly": True}),
    "loop": (BOTH, {}, {"steps_per_execution": 2}),
    "xla": (BOTH, {}, {"jit_compile": True}),
    "tensorflow": (BOTH | TENSORFLOW, {"model": "gathered"}, {"fresh": True}),
    "tensorflow static": (BOTH | TENSORFLOW, {"static": True}, {"fresh": True, "steps_per_execution": 2}),
    "three stages": ({"tensor": 2, "pipeline": 3}, {"model": "transformer"}, {"num_workers": 6}),
    "data": (BOTH, {"model": "transformer"}, EIGHT),
    "data zero": (BOTH | ZERO, {"model": "tied", "optimizer": "everything"}, EIGHT),
    "data zero tensorflow": (
        BOTH | ZERO | TENSORFLOW,
        {"model": "tied", "static": True},
        {"fresh": True, **EIGHT},
    ),
}
reference = functools.cache(functools.partial(composed.run, None))


@pytest.fixture
def run(worker_pool):
    return functools.partial(
        worker_pool.run, composed.on_workers, num_workers=4, timeout_seconds=600, strategy=BOTH
    )


@pytest.mark.parametrize("name", CASES)
def test_fit_evaluate_and_predict(name, run):
    strategy, options, of_workers = CASES[name]
    expected = reference(**options)
    for result in run(strategy=strategy, **options, **of_workers):
        oracle.assert_same_run(result, expected, 1e-12)


def test_each_worker_holds_its_shard_of_its_stage(worker_pool):
    # The tied table; the kernels and biases of the column, row and ordinary layers; the state of the last block.
    assert worker_pool.run(composed.shard_shapes, num_workers=4, timeout_seconds=240) == [
        [[6, 6], [6, 5], [5], [5, 6], [6], [0, 6], [0], [], [0]],
        [[5, 6], [6, 4], [4], [4, 6], [6], [0, 6], [0], [], [0]],
        [[6, 6], [6, 0], [0], [0, 6], [0], [6, 6], [6], [], [2]],
        [[5, 6], [6, 0], [0], [0, 6], [0], [6, 6], [6], [], [2]],
    ]


def test_each_pair_costs_one_all_reduce_in_each_pass_and_no_gather(worker_pool):
    counts = worker_pool.run(composed.collectives_of_a_step, num_workers=4, timeout_seconds=240)
    # Two pairs in each stage, and three micro-batches.
    assert counts == [{"forward": 6, "backward": 6, "replicated": 1}] * 4


def test_dropout_equals_that_of_the_stages_alone_and_resumes_exactly(run, tmp_path):
    unmatched = {"match_single_device": False}
    resume = functools.partial(run, program="resume", model="random", strategy=BOTH | unmatched)
    whole, resumed = (resume(folder=str(tmp_path / "both"), step=step)[-1] for step in (None, 4))
    assert (whole["first"], resumed["first"]) == (0, 4)
    assert oracle.largest_difference(resumed, whole) == 0
    stages, _ = resume(folder=str(tmp_path / "stages"), strategy={"pipeline": 2} | unmatched, num_workers=2)
    assert oracle.largest_difference(stages, whole) < 1e-12


def test_each_epoch_in_another_layout(run, tmp_path):
    options = {"program": "resume", "model": "tied", "folder": str(tmp_path / "moved")}
    composed.run(None, epochs=1, **options)
    for done, (strategy, count) in enumerate([(BOTH | ZERO, 8), (BOTH, 4), ({"tensor": 2}, 4), (BOTH, 4)], 1):
        *_, result = run(strategy=strategy, num_workers=count, epochs=done + 1, **options)
        assert result["first"] == 3 * done
    moved = composed.run(None, epochs=6, **options)
    alone = composed.run(None, epochs=6, **options | {"folder": str(tmp_path / "one")})
    assert moved["first"] == 15
    assert oracle.largest_difference(moved, alone) < 1e-12


def test_keras_files_and_export(worker_pool, tmp_path):
    assert_close = functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-12)
    (tmp_path / "one").mkdir()
    expected, (x, _) = composed.files(str(tmp_path / "one")), next(iter(programs.dataset()))
    for result in worker_pool.run(
        composed.files, num_workers=4, timeout_seconds=400, folder=str(tmp_path), **BOTH
    ):
        assert_close(result, expected)
    assert_close(keras.saving.load_model(tmp_path / "model.keras")(x), expected[0])
    exported = tf.saved_model.load(str(tmp_path / "export"))
    assert_close(exported.serve(x), expected[0])


def test_deferred_initialization_in_chunks(worker_pool):
    for result in worker_pool.run(composed.deferred, num_workers=4, timeout_seconds=240, **BOTH):
        for actual, expected in zip(result, composed.deferred(), strict=True):
            np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-12)


def test_mixed_precision(run):
    keras.config.set_floatx("float32")
    options = {"policy": "mixed_float16", "optimizer": "sgd"}
    expected = composed.run(None, **options)
    for result in run(strategy={**BOTH, "floatx": "float32"}, **options):
        # float16 rounds the loss of about 2.4 to 2**-9.
        oracle.assert_same_run(result, expected, 2**-9)


def test_unsupported_models_raise_before_training(worker_pool):
    worker_pool.run(composed.reject, num_workers=4, timeout_seconds=240)
