"""Fully sharded weights equal one device in float64, wherever a model uses them."""

import functools

import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import fully_sharded
from tfdist_ext._src.synchronous.fully_sharded.plan import Gather, Read, plan_gathers

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

TENSORFLOW, FRESH = {"all_reduce": "tensorflow"}, {"fresh": True}
MODES = {"eager": {"run_eagerly": True}, "xla": {"jit_compile": True}, "loop": {"steps_per_execution": 2}}
EVERYTHING = {"model": "tied", "optimizer": "everything", "swaps": True}
# By name: the arguments of the strategy, the options of the program, and those that only the workers get.
CASES = {
    **{name: ({}, {"model": name}, {}) for name in fully_sharded.MODELS},
    **{name: ({}, {}, mode) for name, mode in MODES.items()},
    "convolutions": ({}, {"model": "convolutions"}, {"num_workers": 3}),
    "sparse empty shards": ({}, {"model": "convolutions", "optimizer": "sgd"}, {"num_workers": 9}),
    "clipnorm": ({}, {"optimizer": "clipnorm"}, {}),
    "everything": ({}, EVERYTHING, {}),
    "everything, few weights": ({}, {"model": "convolutions", "optimizer": "everything"}, {}),
    "empty shards": ({}, EVERYTHING, {"num_workers": 9}),
    "with shard_optimizer": ({"shard_optimizer": True}, EVERYTHING, {"num_workers": 3}),
    "tensorflow": (TENSORFLOW, EVERYTHING, FRESH | MODES["loop"]),
    "tensorflow quantized": (TENSORFLOW, {"model": "quantized"}, FRESH),
    "tensorflow recurrent": (TENSORFLOW, {"model": "recurrent"}, FRESH | {"num_workers": 3}),
}
reference = functools.cache(functools.partial(fully_sharded.run, None))


def assert_all_close(results, expected):
    for result in results:
        for found, right in zip(result, expected, strict=True):
            np.testing.assert_allclose(found, right, rtol=0, atol=1e-12)


@pytest.mark.parametrize("name", short(["everything, few weights"], CASES))
def test_fit_evaluate_predict_and_call(name, worker_pool):
    strategy, options, of_workers = CASES[name]
    results = worker_pool.run(
        fully_sharded.on_workers, timeout_seconds=400, strategy=strategy, **options, **of_workers
    )
    # Keras creates LoRA weights in float32 under any policy.
    tolerance = 1e-7 if options.get("model") in ("lora", "quantized") else 1e-12
    for result in results:
        oracle.assert_same_run(result, reference(**options), tolerance)
    assert min(result["held"] for result in results) <= 0.5


@pytest.mark.full
@pytest.mark.parametrize("program", ["phases", "custom_loop"])
def test_other_programs(program, worker_pool):
    results = worker_pool.run(fully_sharded.on_workers, program=program)
    assert_all_close(results, vars(fully_sharded)[program](None))


@pytest.mark.full
def test_the_chief_alone_logs_the_gradient_norm(worker_pool, tmp_path):
    results = worker_pool.run(fully_sharded.on_workers, program="custom_loop", logs=str(tmp_path))
    assert_all_close(results, fully_sharded.custom_loop(None))
    (events,) = tmp_path.iterdir()
    assert [event.step for event in tf.compat.v1.train.summary_iterator(str(events))][1:] == list(range(6))


@pytest.mark.full
def test_tensorflow_checkpoint(worker_pool, tmp_path):
    for saved, read in worker_pool.run(
        fully_sharded.on_workers, program="tensorflow_checkpoint", folder=str(tmp_path)
    ):
        assert_all_close([read], saved)


@pytest.mark.full
def test_weights_are_gathered_again_in_the_backward_pass(worker_pool):
    # The last layer's weight is still there, and the input needs no gradient. One gather is always ahead.
    assert worker_pool.run(fully_sharded.on_workers, program="collectives") == ["g" * 6 + "grrgrgrgrr"] * 2


def test_small_weights_are_fused_and_no_gather_starts_before_an_update():
    reads = {0: Read(1), 1: Read(1), 2: Read(1), 3: Read(1, available=8)}
    plan = plan_gathers({2: [0], 3: [1], 4: [0], 6: [2], 9: [3]}, reads, bytes_per_pack=2)
    assert plan == [Gather(2, [2, 3, 4], [0, 1]), Gather(2, [6], [2]), Gather(8, [9], [3])]


@pytest.mark.full
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("lamb", "replace `shard_weights` with `shard_optimizer`"),
        ("nested update", "assign weights in the step function itself"),
        ("lora outside", "lora_kernel_a` was created outside the scope"),
        ("dataset", "Call its layer in the step"),
        ("xla", "Pass `jit_compile=False`"),
        ("different weights", "make the same calls on every worker"),
    ],
)
def test_unsupported_programs(case, message, worker_pool):
    for error in worker_pool.run(fully_sharded.on_workers, program="misuse", case=case):
        assert message in error


@pytest.mark.parametrize(
    "arguments", [{"layout": tfdist_ext.Layout(tensor=2)}, {"compression": tfdist_ext.TopK(fraction=0.1)}]
)
def test_unsupported_arguments(arguments):
    with pytest.raises(ValueError, match=r"unsupported.*`shard_weights`"):
        tfdist_ext.MultiWorkerMirroredStrategy(shard_weights=True, **arguments)
