"""The synchronous step on several GPUs: what is compiled, when all-reduces start, and that replicas keep equal bits."""

import numpy as np
import pytest

from tests.conformance.gpu import default_step

pytestmark = [pytest.mark.processes, pytest.mark.gpu]
full = pytest.mark.full
# The number of workers, with two GPUs each.
WORKERS = [pytest.param(1, marks=full), 2]


def assert_same_bits(results):
    for index, (first, *_) in enumerate(results[0]["state"]):
        for result in results:
            for copy in result["state"][index]:
                np.testing.assert_array_equal(copy, first, strict=True)
    assert not [warning for result in results for warning in result["warnings"]]


def check_tables(host, num_workers, optimizer, **options):
    """Compares training with one CPU in float64, while atomic additions have a random order."""
    call = {"optimizer": optimizer, "num_workers": num_workers, **options}
    results = host.call(default_step.train_tables, numerics=True, **call)
    expected = host.call(default_step.train_tables, on_one_cpu=True, **call)[0]
    assert_same_bits(results)
    for (ours, *_), (theirs,) in zip(results[0]["state"], expected["state"], strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-9)
    for name, values in expected["history"].items():
        np.testing.assert_allclose(results[0]["history"][name], values, rtol=1e-6)
    return results[0]


@pytest.mark.parametrize(("num_workers", "depth"), [(2, 1), pytest.param(1, 8, marks=full)])
def test_kernels_outside_of_xla_do_not_grow_with_the_model(emulated_gpus, num_workers, depth):
    result = emulated_gpus.call(default_step.default_step, num_workers=num_workers, depth=depth)[0]
    assert result["jit_compile"] is True
    # On each of two GPUs: the forward and backward pass, the optimizer, and the assignments.
    assert result["programs"] == 6
    assert result["kernels"] <= 60, result["ops"]
    assert result["packs"].count(4 << 20) == depth
    assert result["python"] == 0 and result["largest_to_host"] <= 64


@full
@pytest.mark.parametrize("num_workers", WORKERS)
def test_tables_stay_on_the_gpus_in_a_loop_of_steps(emulated_gpus, num_workers):
    result = check_tables(emulated_gpus, num_workers, "adam", steps_per_execution=2)
    assert result["programs"] == 12
    assert result["python"] == 0 and result["largest_to_host"] <= 64


@full
@pytest.mark.parametrize("optimizer", sorted(set(default_step.OPTIMIZERS) - {"custom"}))
def test_the_update_of_tables_is_compiled(emulated_gpus, optimizer):
    assert check_tables(emulated_gpus, 1, optimizer)["programs"] == 6


@full
def test_lazy_tables_ignore_the_padding(emulated_gpus):
    assert check_tables(emulated_gpus, 1, "adam", lazy=True)["programs"] == 6


@full
def test_an_unknown_optimizer_gets_no_padding(emulated_gpus):
    assert check_tables(emulated_gpus, 1, "custom")["programs"] == 4


@full
@pytest.mark.parametrize("optimizer", ["sgd", "adagrad", "adamw", "accumulating", "scaled"])
def test_repeated_rows_that_reach_the_optimizer_are_added_in_order(emulated_gpus, optimizer):
    result = check_tables(emulated_gpus, 2, optimizer, keeps_repeats=True, jit_compile=False)
    assert result["python"] == 0


@full
@pytest.mark.parametrize(
    "options",
    [{}, {"all_reduce": "ring"}, {"all_reduce": "ring", "transfer_dtype": "bfloat16"}],
    ids=["nccl", "ring", "rounded"],
)
@pytest.mark.parametrize("policy", ["float32", "mixed_float16", "mixed_bfloat16"])
def test_replicas_keep_the_same_bits_without_xla(emulated_gpus, options, policy):
    arguments = {"optimizer": "adam", "options": options, "policy": policy, "jit_compile": False}
    assert_same_bits(emulated_gpus.call(default_step.train_tables, num_workers=2, numerics=True, **arguments))


@full
def test_eager_steps_sum_tables(emulated_gpus):
    check_tables(emulated_gpus, 1, "sgd", run_eagerly=True)


@full
@pytest.mark.parametrize("num_workers", WORKERS)
def test_without_xla_an_all_reduce_starts_during_backpropagation(emulated_gpus, num_workers):
    for seen in emulated_gpus.call(default_step.overlapping_step, num_workers=num_workers):
        assert seen and set(seen) == {4 << 20}


@full
def test_without_xla_gradients_are_computed_in_the_order_of_their_packs(emulated_gpus):
    (result,) = emulated_gpus.call(default_step.order_of_products)
    assert result["programs"] == 0 and result["packs"].count(4 << 20) == 4
    layers = [int(node.partition("wide")[2][0]) for node in result["backward"]]
    assert layers == [3, 3, 2, 2, 1, 1, 0]


@full
def test_a_step_draws_one_instance_key(emulated_gpus):
    assert emulated_gpus.call(default_step.growth_of_instances) == [[1, 1]]


@full
def test_a_compiled_step_checks_the_ids_of_its_tables(emulated_gpus):
    ((jit_compile, message, updates),) = emulated_gpus.call(default_step.with_an_id_out_of_range, fresh=True)
    assert jit_compile and updates == 1
    assert "with 5 rows" in message and "[7]" in message


@full
@pytest.mark.parametrize(("device", "steps"), [("GPU:1", 1), ("GPU:1", 2), ("CPU:0", 1)])
def test_a_single_replica_is_compiled_for_its_own_device(emulated_gpus, device, steps):
    arguments = {"device": device, "steps_per_execution": steps}
    ((devices, expected, result),) = emulated_gpus.call(default_step.on_one_device, **arguments)
    assert devices == [device]
    assert result == pytest.approx(expected, 1e-5)


@full
def test_auto_follows_plain_keras_and_leaves_stock_strategies_alone(emulated_gpus):
    assert emulated_gpus.call(default_step.resolved_auto) == [[True, False, False]]


@full
def test_a_variable_on_one_gpu_does_not_stop_the_compiled_step(emulated_gpus):
    (result,) = emulated_gpus.call(default_step.with_a_frozen_model_from_outside, fresh=True)
    np.testing.assert_allclose(*result["weights"], rtol=1e-12)
    assert any("a variable on GPU:0" in warning for warning in result["warnings"])


@full
@pytest.mark.parametrize("num_workers", WORKERS)
def test_local_replicas_that_drift_are_repaired_after_the_epoch(emulated_gpus, num_workers):
    results = emulated_gpus.call(default_step.drifted_replica, num_workers=num_workers)
    for result in results:
        for copy in result["copies"]:
            np.testing.assert_array_equal(copy, results[0]["copies"][0])
        assert sum("between the GPUs" in warning for warning in result["warnings"]) == 1
