"""The cases of the equivalence matrix on GPUs equal one CPU device.

Each case runs in one of the main layouts, in rotation, and the first case of each group runs in all layouts.
`GPU_MATRIX=all` runs every case in every layout.
"""

import contextlib
import functools
import itertools
import os
from unittest import mock

import keras
import pytest
import tensorflow as tf
from tensorflow.python.ops import gen_stateless_random_ops_v2 as samplers

import tfdist_ext
from tests.conformance.matrix import running
from tests.conformance.matrix.cases import CASES, GROUPS, MIRRORED, WORKERS
from tests.conformance.places import Place
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]


def workers(num_workers, num_gpus, all_reduce=None):
    def make():
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(all_reduce=all_reduce)
        assert ("NCCL" in strategy.extended.backend) == (all_reduce is None)
        return strategy

    return Place("workers", make, num_workers, num_gpus)


LAYOUTS = {
    "one host": Place("one host", lambda: tfdist_ext.MirroredStrategy(), devices=2),
    "NCCL 2x1": workers(2, 1),
    "NCCL 2x2": workers(2, 2),
    "ring 2x2": workers(2, 2, "ring"),
}
# Plain Keras itself gives other results on a GPU for these cases, so their reference is one GPU.
DEPEND_ON_THE_DEVICE = {
    "boundary: one seeded scale",  # XLA draws other numbers from a seed.
    "boundary: assignment in a bounded loop",  # Likewise, for dropout.
    "masked LSTM",  # At padded steps cuDNN returns zeros, and a CPU repeats the last output.
}
# Plain Keras cannot compile these steps. Replicas compile them in part, and draw XLA's numbers as in any compiled step.
PARTLY_COMPILED = ("boundary: mixup", "boundary: assignment in a loop")
MAIN_LAYOUTS = ("one host", "NCCL 2x1", "one host", "NCCL 2x2")


def cells():
    in_all = (
        CASES if os.environ.get("GPU_MATRIX") == "all" else [next(iter(group)) for group in GROUPS.values()]
    )
    own = dict(zip(CASES, itertools.cycle(MAIN_LAYOUTS), strict=False))
    return [(name, layout) for layout in LAYOUTS for name in CASES if name in in_all or own[name] == layout]


def run_on_gpus(name, layout):
    assert len(tf.config.list_physical_devices("GPU")) == LAYOUTS[layout].devices
    tf.config.experimental.enable_tensor_float_32_execution(False)
    running.LAYOUTS[layout] = LAYOUTS[layout]
    return running.run_case(name, layout)


def without_jit_compile():
    compile_model = functools.partialmethod(keras.Model.compile, jit_compile=False)
    return mock.patch.object(keras.Model, "compile", compile_model)


def run_uncompiled(name, layout):
    with without_jit_compile():
        return run_on_gpus(name, layout)


def run_with_only_draws_compiled(name, layout):
    def draw(sampler, *args, **kwargs):
        is_initializer = tf.executing_eagerly()
        return (sampler if is_initializer else tf.function(sampler, jit_compile=True))(*args, **kwargs)

    with without_jit_compile(), contextlib.ExitStack() as stack:
        for operation in ("stateless_random_get_key_counter", "stateless_random_uniform_v2"):
            compiled = functools.partial(draw, getattr(samplers, operation))
            stack.enter_context(mock.patch.object(samplers, operation, compiled))
        return running.run_case(name, layout)


@pytest.fixture(scope="module")
def reference(worker_pool, gpus):
    @functools.cache
    def run(name):
        on_gpu = functools.partial(gpus.call, gpus_per_worker=1)
        call = on_gpu if name in (*DEPEND_ON_THE_DEVICE, *PARTLY_COMPILED) else worker_pool.run
        function = run_with_only_draws_compiled if name in PARTLY_COMPILED else running.run_case
        return call(function, num_workers=1, timeout_seconds=240, name=name, layout="one device")[0]

    return run


@pytest.mark.parametrize(("name", "layout"), cells())
def test_equals_one_cpu_device(gpus, reference, name, layout):
    place, case = LAYOUTS[layout], CASES[name]
    shape = {"num_workers": place.num_workers, "gpus_per_worker": place.devices}
    results = gpus.call(run_on_gpus, **shape, numerics=True, name=name, layout=layout)
    assert_identical(results)
    oracle.assert_same_run(results[0], reference(name), case.tolerance)
    # The devices of one worker share its iterators, as those of a single host do.
    is_serial = (place.num_workers > 1 and WORKERS in case.serial) or (
        place.devices > 1 and MIRRORED in case.serial
    )
    assert bool(results[0]["serial"]) == is_serial, results[0]["serial"]


@pytest.mark.parametrize("name", PARTLY_COMPILED)
def test_a_step_that_one_gpu_cannot_compile_equals_one_cpu_without_xla(gpus, worker_pool, name):
    alone = {"num_workers": 1, "timeout_seconds": 240, "name": name, "layout": "one device"}
    (actual,) = gpus.call(run_uncompiled, num_workers=1, gpus_per_worker=2, name=name, layout="one host")
    oracle.assert_same_run(actual, worker_pool.run(running.run_case, **alone)[0], CASES[name].tolerance)
    with pytest.raises(Exception, match=r"StatelessRandomGammaV3|fixed tensor list size"):
        gpus.call(running.run_case, gpus_per_worker=1, **alone)
