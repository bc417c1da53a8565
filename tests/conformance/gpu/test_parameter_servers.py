"""Workers of parameter servers compute on their GPUs, and workers of a synchronous job can share one."""

import json
import re
import sys

import pytest

pytestmark = pytest.mark.processes
JOB = ("-m", "tests.conformance.gpu.parameter_server_job")
SELFTEST = (sys.executable, "-m", "tfdist_ext", "selftest", "--megabytes", "1")
CLUSTER = "--chief --ps 2 --workers 2"
# Sixteen float32 steps on values of about 1, summed in another order. A lost step changes the outputs by about 1e-2.
TOLERANCE = 2e-5
# The job's 8 batches in 2 epochs.
STEPS = {"fit": 16, "evaluate": 8, "predict": 8}


def run(host, *cases, launch=CLUSTER, num_gpus=2):
    output = host.run(*JOB, *cases, launch=launch, num_gpus=num_gpus, timeout_seconds=800).stdout
    results = {}
    for line in re.findall(r"RESULT (.*)", output):
        results |= json.loads(line)
    assert not [seen for seen in results.values() if isinstance(seen.get("error"), str)], output
    return results, output


def total(counts, key):
    return sum(of_worker[key] for of_worker in counts)


def assert_compiled_on_gpus(seen, tolerance=TOLERANCE):
    assert seen["error"] < tolerance
    for loop, steps in STEPS.items():
        assert total(seen[loop], "gpu_programs") == steps
        assert total(seen[loop], "gpu_products") == total(seen[loop], "cpu_products") == 0


def assert_on_gpus(seen):
    assert seen["error"] < TOLERANCE
    for loop in STEPS.keys() & seen.keys():
        assert total(seen[loop], "gpu_products") > 0
        assert total(seen[loop], "cpu_products") == total(seen[loop], "gpu_programs") == 0


def test_a_worker_compiles_its_steps_on_one_of_its_gpus(emulated_gpus):
    results, output = run(emulated_gpus, "dense", launch="--chief --ps 1 --workers 1")
    seen = results["dense"]
    assert_compiled_on_gpus(seen)
    assert (seen["replicas"], results["chief"]["gpus"], seen["server"]["kernels"]) == (1, 0, 0)
    # In: 4 weights, 4 variables of metrics, inputs and targets. Out: 4 gradients and the 4 variables of metrics.
    assert (total(seen["fit"], "to device"), total(seen["fit"], "to host")) == (16 * 10, 16 * 8)
    assert output.count("will stay idle") == 1 and "1 GPU(s) of worker:0" in output


@pytest.mark.full
def test_models_and_loops(emulated_gpus):
    compiled = ["dense,executions,rounds", "normalized", "convolution", "recurrent", "small_table"]
    compiled += ["branching", "attention"]
    compiled += ["sharded_table", "sharded_table,executions,rounds"]
    rounded = ["float16", "bfloat16"]
    plain = [
        "dense,no_xla",
        "normalized,no_xla",
        "dynamic_table,no_xla",
        "dynamic_table,executions,no_xla",
        "lookup,no_xla",
        "coordinator",
    ]
    others = ["hashing", "dense,gathered", "coordinator,xla"]
    results, output = run(
        emulated_gpus, *compiled, *rounded, *plain, *others, launch=f"{CLUSTER} --evaluator"
    )
    for case in compiled:
        assert_compiled_on_gpus(results[case])
    for case in rounded:
        # XLA keeps intermediate values in float32; bfloat16 has 8 bits, and the outputs reach 4.
        assert_compiled_on_gpus(results[case], tolerance=4 * 2**-7)
    for case in plain:
        assert_on_gpus(results[case])
    for case in others:
        assert results[case]["error"] < TOLERANCE
        assert total(results[case]["fit"], "gpu_programs") > 0 == total(results[case]["fit"], "cpu_products")
    assert "XLA cannot compile StringToHashBucketFast" in output and "idle" not in output
    dense, *tables = results["evaluator"].values()
    assert (dense["gpu_programs"], dense["cpu_products"]) == (8, 0)
    for table in tables:
        assert table["is_on_disk"] and table["gpu_products"] > 0 == table["cpu_products"]


@pytest.mark.full
def test_a_worker_without_a_gpu_computes_on_its_cpu(emulated_gpus):
    cases = ["dense,no_xla", "sharded_table,executions,rounds,no_xla", "lstm,no_xla", "dense"]
    results, _ = run(emulated_gpus, "cpu=1", *cases, num_gpus=1)
    assert all(results[case]["error"] < TOLERANCE for case in cases)
    for case in cases[:2]:
        gpu, cpu = results[case]["fit"]
        assert gpu["gpu_products"] > 0 == gpu["cpu_products"]
        assert cpu["cpu_products"] > 0 == cpu["cpu_programs"]
    gpu, cpu = results["dense"]["fit"]
    assert gpu["gpu_programs"] > 0 and cpu["cpu_programs"] > 0


@pytest.mark.full
@pytest.mark.parametrize("case", ["dense,rounds,kill", "dense,rounds,executions,kill"])
def test_a_killed_worker_returns_to_its_gpu(emulated_gpus, case):
    results, output = run(emulated_gpus, case)
    returned = results[case]["fit"][1]
    assert "worker:1 was killed by SIGKILL" in output and results[case]["error"] < TOLERANCE
    assert returned["gpu_programs"] > 0 == returned["cpu_products"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("launch", "num_gpus", "expected"),
    [
        ("--workers 2", 1, ["worker:0 ran on GPU; worker:1 ran on GPU\n", "tfdist_ext ring"]),
        ("--workers 2", 4, ["worker:0 ran on 2 GPUs; worker:1 ran on 2 GPUs\n", "(NCCL)"]),
        (None, 2, ["ran on 2 GPUs\n"]),
        (CLUSTER, 3, ["worker:0 ran on GPU; worker:1 ran on GPU. WARNING: 1 GPU(s)"]),
    ],
)
def test_selftest_observes_the_devices_of_steps(emulated_gpus, launch, num_gpus, expected):
    output = emulated_gpus.run(*SELFTEST, launch=launch, num_gpus=num_gpus).stdout
    assert all(text in output for text in expected), output
    # On some CPUs, TensorFlow announces oneDNN before its logging is set up.
    assert launch == CLUSTER or "WARNING" not in output.replace("WARNING: All log messages before", ""), (
        output
    )


@pytest.mark.full
def test_selftest_fails_if_a_worker_misses_its_gpu(emulated_gpus):
    program = (
        "import sys; from tfdist_ext._src.tools.launch.checks import selftest; "
        "from tfdist_ext._src.base import compat; "
        "compat.set_device = lambda op, device: None; sys.exit(selftest.main([]))"
    )
    done = emulated_gpus.run("-c", program, launch="--chief --ps 1 --workers 1", num_gpus=1, check=False)
    assert done.returncode == 1 and "FAILED: worker:0 has a GPU and did not use it" in done.stdout, (
        done.stdout
    )


SHARING = """
import os, sys
if sys.argv[1]:
    os.environ["CUDA_VISIBLE_DEVICES"] = sys.argv[1].split("/")['"index": 1' in os.environ["TF_CONFIG"]]
import keras, numpy as np, tensorflow as tf, tfdist_ext

options = tf.distribute.experimental.CommunicationOptions(implementation=sys.argv[3])
strategy = tfdist_ext.MultiWorkerMirroredStrategy(communication_options=options, all_reduce=sys.argv[2] or None)
with strategy.scope():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="zeros", use_bias=False)])
    model.compile(keras.optimizers.SGD(0.25), "mse")
x = np.array([[1.0], [1.0], [3.0], [3.0]], "float32")
model.fit(x, x, batch_size=4, verbose=0)
print("weight", model.get_weights()[0].item(), strategy.extended.backend, strategy.extended.worker_devices[-1][-5:])
"""


@pytest.mark.full
def test_two_workers_share_the_only_gpu_without_a_warning(emulated_gpus):
    output = emulated_gpus.run("-c", SHARING, "", "", "AUTO", launch="--workers 2", num_gpus=1).stdout
    assert output.count("weight 2.5 tfdist_ext ring GPU:0") == 2 and "WARNING" not in output, output


@pytest.mark.full
@pytest.mark.parametrize(
    ("visible", "all_reduce", "result", "message"),
    [
        ("0,1/0,1", "", "tfdist_ext ring GPU:1", "seem to share a GPU"),
        ("1/1", "tensorflow", "TensorFlow collectives (ring) GPU:0", "seem to share a GPU"),
        ("0,1/-1", "", "tfdist_ext ring CPU:0", "all workers train on their CPUs"),
    ],
)
def test_synchronous_workers_train_without_gpus_of_their_own(
    emulated_gpus, visible, all_reduce, result, message
):
    output = emulated_gpus.run("-c", SHARING, visible, all_reduce, "AUTO", launch="--workers 2").stdout
    # The gradient at 0 is -2 * mean(x * x) = -10.
    assert output.count(f"weight 2.5 {result}") == 2 and message in output, output


@pytest.mark.full
def test_nccl_on_a_shared_gpu_is_rejected(emulated_gpus):
    done = emulated_gpus.run("-c", SHARING, "0/0", "", "NCCL", launch="--workers 2", check=False)
    assert done.returncode and "worker:0 and worker:1 use the same one" in done.stdout, done.stdout
