"""Gradients leave during backpropagation, and the result is that of one device."""

import dataclasses
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tests.conformance.matrix import running
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical
from tfdist_ext._src.collectives.host_ops import HostCollectives

pytestmark = pytest.mark.processes


def run_with_small_buckets(name, transfer_dtype):
    options = tf.distribute.experimental.CommunicationOptions(bytes_per_pack=8)
    place = dataclasses.replace(
        running.LAYOUTS["workers"],
        make=lambda: tfdist_ext.MultiWorkerMirroredStrategy(None, options, transfer_dtype=transfer_dtype),
    )
    handles, begin_sum = [], HostCollectives.begin_sum

    def noted(*arguments):
        handles.append(begin_sum(*arguments))
        return handles[-1]

    with (
        mock.patch.dict(running.LAYOUTS, small=place),
        mock.patch.object(HostCollectives, "begin_sum", noted),
    ):
        result = running.run_case(name, "small")
    keras.config.set_floatx("float32")
    gates = [op for h in handles for op in h.graph.get_operations() if h.op in op.control_inputs]
    waiting = {op.type for gate in gates for op in gate.graph.get_operations() if gate in op.control_inputs}
    return result, len(handles), sorted(waiting)


@pytest.mark.ci_cases("analyzed: in-batch negatives-None")
@pytest.mark.parametrize(
    ("name", "transfer_dtype"),
    [
        ("compile: steps_per_execution", None),
        pytest.param("gathered compute_loss", None, marks=pytest.mark.full),
        ("analyzed: in-batch negatives", None),
        ("sparse gradients", None),
        ("reshuffled dataset", "bfloat16"),
    ],
)
def test_early_buckets_equal_one_device(worker_pool, name, transfer_dtype):
    (expected,) = worker_pool.run(running.run_case, num_workers=1, name=name, layout="one device")
    seen = worker_pool.run(run_with_small_buckets, num_workers=2, name=name, transfer_dtype=transfer_dtype)
    results, num_early, waiting = zip(*seen, strict=True)
    assert_identical(results)
    # bfloat16 rounds gradients of order 1 twice by 2**-8, in each of 8 steps with a learning rate of 0.1.
    oracle.assert_same_run(results[0], expected, 8 * 0.1 * 2**-7 if transfer_dtype else oracle.TOLERANCE)
    assert all(num_early) and "MatMul" in waiting[0]
