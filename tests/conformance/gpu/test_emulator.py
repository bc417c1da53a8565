"""Controls: the emulator rejects what real GPUs reject, and reports and rounds what it should."""

import re
import subprocess
import sys

import keras
import numpy as np
import psutil
import pytest
import tensorflow as tf

import tfdist_ext
from tests.conformance.gpu import hosts
from tests.support import gpu_emulator as emulator
from tests.support.gpu_emulator import build, traffic

pytestmark = [pytest.mark.processes, pytest.mark.gpu]


def string_variable():
    return tf.Variable("text")


def operation_without_a_gpu_kernel():
    return tf.raw_ops.Bincount(arr=tf.constant([1]), size=2, weights=tf.constant([1], tf.int64))


def dtype_without_a_gpu_kernel():
    return tf.raw_ops.MatMul(a=tf.constant([[1]], tf.int64), b=tf.constant([[1]], tf.int64))


def variable_of_another_gpu():
    with tf.device("GPU:1"):
        variable = tf.Variable(1.0)
    return tf.function(lambda: variable + 1, jit_compile=True)()


def python_in_xla():
    return tf.function(lambda: tf.numpy_function(np.sqrt, [4.0], tf.float32), jit_compile=True)()


def empty_batch_in_cudnn():
    return keras.layers.LSTM(2, use_cudnn=True)(tf.zeros([0, 3, 2]))


def third_gpu():
    with tf.device("GPU:2"):
        return tf.ones([2]) + 1


REJECTED = {
    string_variable: "No registered|Could not satisfy|cannot be copied",
    operation_without_a_gpu_kernel: "Could not satisfy device specification",
    dtype_without_a_gpu_kernel: "Could not satisfy device specification",
    variable_of_another_gpu: "located in device .*GPU:1 from device .*GPU:0",
    python_in_xla: "unsupported operations",
    empty_batch_in_cudnn: "CUDNN_STATUS_BAD_PARAM",
    third_gpu: "Could not satisfy device specification",
}


def error_on_gpu(name):
    tf.config.set_soft_device_placement(False)
    try:
        with tf.device("GPU:0"):
            globals()[name]()
    except tf.errors.OpError as error:
        return error.message
    finally:
        tf.config.set_soft_device_placement(True)


@pytest.mark.parametrize("program", REJECTED, ids=lambda program: program.__name__)
def test_what_gpus_reject(emulated_gpus, program):
    (message,) = emulated_gpus.call(error_on_gpu, name=program.__name__)
    assert re.search(REJECTED[program], message or "no error"), message


def over_nccl(op, key, dtype="float32"):
    """Returns the results of a collective of two GPUs or its error, and the calls that reached NCCL."""
    options = {"merge_op": "Add", "final_op": "Id"} if "Reduce" in op else {}
    options |= {"group_size": 2, "group_key": 1000, "instance_key": key, "communication_hint": "nccl"}
    # Without a token for each rank, `tf.function` runs one rank after the other.
    tokens = []
    for rank in range(2):
        with tf.device(f"GPU:{rank}"):
            tokens.append(tf.Variable(0.0))

    @tf.function(autograph=False)
    def run():
        results = []
        for rank, token in enumerate(tokens):
            with tf.device(f"GPU:{rank}"):
                value = tf.cast(tf.range(4.0) + 10 * rank, dtype)
                results.append(getattr(tf.raw_ops, op)(input=value, ordering_token=[token.handle], **options))
        return results

    with traffic.recording() as events:
        try:
            outcome = [result.numpy().tolist() for result in run()]
        except tf.errors.OpError as error:
            outcome = error.message
    return outcome, sorted([event.device, event.op] for event in events if event.kind == "nccl")


COLLECTIVES = {
    "CollectiveReduceV2": ("all-reduce", [[10, 12, 14, 16]] * 2),
    "CollectiveGatherV2": ("all-gather", [[0, 1, 2, 3, 10, 11, 12, 13]] * 2),
    "CollectiveReduceScatterV2": ("reduce-scatter", [[10, 12], [14, 16]]),
    "CollectiveAllToAllV2": ("all-to-all", [[0, 1, 10, 11], [2, 3, 12, 13]]),
}


@pytest.mark.parametrize("op", COLLECTIVES)
def test_collectives_reach_nccl(emulated_gpus, op):
    name, expected = COLLECTIVES[op]
    ((results, calls),) = emulated_gpus.call(over_nccl, op=op, key=1 + list(COLLECTIVES).index(op))
    assert results == expected
    assert calls == [["GPU:0", f"{name} float"], ["GPU:1", f"{name} float"]]


@pytest.mark.full
def test_nccl_rejects_bfloat16(emulated_gpus):
    ((error, _),) = emulated_gpus.call(
        over_nccl, op="CollectiveReduceV2", key=1, dtype="bfloat16", fresh=True
    )
    assert "does not support datatype DT_BFLOAT16" in error


TWO_RANKS = """
import sys, tensorflow as tf
from tests.conformance.gpu.test_emulator import over_nccl
(gpu,) = tf.config.list_physical_devices("GPU")
tf.config.set_logical_device_configuration(gpu, [tf.config.LogicalDeviceConfiguration(64)] * 2)
print(over_nccl("CollectiveReduceV2", 1)[0])
"""


@pytest.mark.full
def test_nccl_rejects_two_ranks_on_one_gpu(emulated_gpus):
    assert "Duplicate GPU detected" in emulated_gpus.run("-c", TWO_RANKS, num_gpus=1).stdout


def in_order_of_rank():
    """Each worker starts another one of two all-reduces first."""
    rank = tfdist_ext.MultiWorkerMirroredStrategy(all_reduce="tensorflow").extended.worker_index
    options = {"group_size": 2, "group_key": 1000, "merge_op": "Add", "final_op": "Id"}

    def all_reduce(key):
        with tf.device("GPU:0"):
            tf.raw_ops.CollectiveReduceV2(
                input=tf.ones([4]), instance_key=key, communication_hint="nccl", ordering_token=[], **options
            )

    # TensorFlow resolves the parameters of an instance on its first use, together with the group's leader.
    for key in (1, 2):
        all_reduce(key)
    try:
        all_reduce(1 + rank)
    except tf.errors.OpError as error:
        return error.message


@pytest.mark.full
def test_nccl_rejects_calls_in_different_orders(emulated_gpus):
    for message in emulated_gpus.call(in_order_of_rank, num_workers=2, gpus_per_worker=1, fresh=True):
        assert "NCCL would hang or mix" in message


def logged():
    with tf.device("CPU:0"):
        x = tf.identity(np.ones((4, 4), "float32"))
    with tf.device("GPU:1"), traffic.recording() as events:
        y = tf.matmul(x, x)
        tf.function(lambda y: tf.tanh(y) + y, jit_compile=True)(y).numpy()
        tf.numpy_function(np.sqrt, [4.0], tf.float32)
        tf.function(lambda: tf.numpy_function(np.sqrt, [4.0], tf.float32))()
    return {
        "products": [event[:3] for event in events if event.op == "MatMul" and traffic.is_kernel(event)],
        "programs": sum(map(traffic.is_xla, events)),
        "python": sum(map(traffic.is_python, events)),
        "copies": sorted({event.kind for event in events if event.bytes == 64} - {"op", "send"}),
    }


def test_the_event_log(emulated_gpus):
    (seen,) = emulated_gpus.call(logged)
    assert [list(event) for event in seen.pop("products")] == [["op", "GPU:1", "MatMul"]]
    assert seen == {"programs": 1, "python": 1, "copies": ["to device", "to host"]}


def product(allows_tf32):
    tf.config.experimental.enable_tensor_float_32_execution(allows_tf32)
    try:
        return float(tf.matmul([[1 + 2**-10 + 2**-13]], [[1.0]])[0, 0])
    finally:
        tf.config.experimental.enable_tensor_float_32_execution(True)


@pytest.mark.parametrize(("numerics", "allows_tf32"), [(True, True), (True, False), (False, True)])
def test_products_keep_ten_bits_with_tensor_float_32(emulated_gpus, numerics, allows_tf32):
    (value,) = emulated_gpus.call(product, numerics=numerics, allows_tf32=allows_tf32)
    assert value == 1 + 2**-10 + (0 if numerics and allows_tf32 else 2**-13)


def sparse_apply(ids, values):
    variable, accumulator = tf.Variable(tf.zeros([2, 3])), tf.Variable(tf.ones([2, 3]))
    tf.raw_ops.ResourceSparseApplyAdagrad(
        var=variable.handle, accum=accumulator.handle, lr=0.1, grad=values, indices=ids
    )
    return accumulator


SUMS = {
    "segments": lambda ids, values: tf.math.unsorted_segment_sum(values, ids, 2),
    "2D segments": lambda ids, values: tf.math.unsorted_segment_sum(
        values.reshape(20, -1, 3), ids.reshape(20, -1), 2
    ),
    "scatter_add": lambda ids, values: tf.Variable(tf.zeros([2, 3])).scatter_add(
        tf.IndexedSlices(values, ids)
    ),
    "scatter_nd": lambda ids, values: tf.scatter_nd(ids[:, None], values, [2, 3]),
    "tensor_scatter": lambda ids, values: tf.tensor_scatter_nd_add(tf.zeros([2, 3]), ids[:, None], values),
    "sparse apply": sparse_apply,
}


def repeated_sums(name):
    rng = np.random.default_rng(0)
    ids, values = rng.integers(2, size=400), rng.random((400, 3), "float32")
    with tf.device("CPU:0"):
        exact = SUMS[name](ids, values).numpy()
    return exact, np.stack([SUMS[name](ids, values).numpy() for _ in range(10)])


@pytest.mark.parametrize("name", SUMS)
def test_atomic_updates_have_no_fixed_order(emulated_gpus, name):
    ((exact, ordered),) = emulated_gpus.call(repeated_sums, name=name)
    assert (ordered == exact).all()
    ((exact, shuffled),) = emulated_gpus.call(repeated_sums, name=name, numerics=True)
    assert (shuffled != shuffled[0]).any()
    # At most 400 positive terms, each rounded by 2**-24.
    np.testing.assert_allclose(shuffled, np.broadcast_to(exact, shuffled.shape), rtol=400 * 2**-24)


def with_and_without_cudnn(kind):
    keras.config.set_floatx("float64")
    rng, results = np.random.default_rng(0), []
    x, mask = tf.constant(rng.normal(size=(3, 4, 2))), tf.sequence_mask([4, 1, 3])
    states = [tf.constant(rng.normal(size=(3, 5))) for _ in range(1 + (kind == "LSTM"))]
    for use_cudnn in (True, False):
        keras.utils.set_random_seed(1)
        options = {"return_sequences": True, "return_state": True, "zero_output_for_mask": True}
        layer = getattr(keras.layers, kind)(5, use_cudnn=use_cudnn, bias_initializer="normal", **options)
        with traffic.recording() as events:
            with tf.GradientTape() as tape:
                tape.watch([x, *states])
                outputs = layer(x, initial_state=states, mask=mask)
                loss = sum(tf.reduce_sum(tf.sin(output + 1)) for output in outputs)
            gradients = tape.gradient(loss, [x, *states, *layer.trainable_weights])
        assert any(event.op == "CudnnRNNBackpropV3" for event in events) == use_cudnn
        results.append([tensor.numpy() for tensor in (*outputs, *gradients)])
    return results


@pytest.mark.full
@pytest.mark.parametrize("kind", ["LSTM", "GRU"])
def test_cudnn_layers_equal_those_of_keras(emulated_gpus, kind):
    ((actual, expected),) = emulated_gpus.call(with_and_without_cudnn, kind=kind)
    for ours, theirs in zip(actual, expected, strict=True):
        # Some hundred float64 operations on values of order 1.
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-13)


@pytest.mark.full
def test_a_command_that_hangs_is_killed_with_its_children(emulated_gpus, tmp_path):
    script = f"sleep 600 & echo $! > {tmp_path}/pid; wait"
    with pytest.raises(AssertionError, match="did not end within 3 s"):
        emulated_gpus.run("bash", "-c", script, timeout_seconds=3, preload=False)
    try:
        child = psutil.Process(int((tmp_path / "pid").read_text()))
        assert child.status() == psutil.STATUS_ZOMBIE or not psutil.wait_procs([child], 60)[1]
    except psutil.NoSuchProcess:
        pass


@pytest.mark.parametrize(
    ("is_required", "outcome"), [("", pytest.skip.Exception), ("1", pytest.fail.Exception)]
)
def test_a_missing_prerequisite_is_named(emulated_gpus, monkeypatch, is_required, outcome):
    monkeypatch.setenv(hosts.REQUIRED, is_required)
    monkeypatch.setattr(build.shutil, "which", lambda name: None)
    with pytest.raises(outcome, match="The GPU emulator needs"):
        emulated_gpus.run("true")


@pytest.mark.full
def test_the_command(emulated_gpus):
    with emulated_gpus.environment(1):  # Skips without the prerequisites.
        pass
    program = "import tensorflow as tf; raise SystemExit(len(tf.config.list_logical_devices('GPU')))"
    command = [sys.executable, "-m", "tests.support.gpu_emulator", "3", sys.executable, "-c", program]
    assert subprocess.run(command, cwd=emulator.ROOT, timeout=300).returncode == 3
