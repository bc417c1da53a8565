"""Sharded optimizers and weights on GPUs: they equal one device, and send no more than data parallelism."""

import functools
import math
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.incremental import programs as incremental
from tests.support.gpu_emulator import traffic
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.conftest import float64  # noqa: F401
from tests.synchronous.model_parallel import fully_sharded, programs
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import device_exchange
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.optimizer_plan import even_sizes
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.synchronous.fully_sharded.step_graph import StepGraph

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.usefixtures("float64")]

# As in test_gpus.py.
TOLERANCE = 50 * oracle.TOLERANCE
ZERO, WEIGHTS = {"shard_optimizer": True}, {"shard_weights": True}
TWO, THREE = {"num_workers": 2, "gpus_per_worker": 1}, {"num_workers": 3, "gpus_per_worker": 1}
TWO_BY_TWO, FOUR = {"num_workers": 2, "gpus_per_worker": 2}, {"num_workers": 4, "gpus_per_worker": 1}
XLA, NO_XLA, LOOP = {"jit_compile": True}, {"jit_compile": False}, {"steps_per_execution": 2}
EVERYTHING = {"optimizer": "everything", "swaps": True}


class EveryOtherStep(keras.Model):
    """Applies gradients in a branch."""

    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = self.compute_loss(y=data[1], y_pred=self(data[0]))
        gradients = tape.gradient(loss, self.trainable_weights)
        tf.cond(
            self.count % 2 == 0, lambda: self.optimizer.apply(gradients, self.trainable_weights), lambda: None
        )
        self.count.assign_add(1)
        return {"loss": loss}


def dense(kind=keras.Model):
    """Has no sparse gradient, and sizes that three or four devices do not divide."""
    size = programs.VOCABULARY
    one_hot = keras.layers.Lambda(
        lambda ids: tf.one_hot(ids, size, dtype=tf.float64), (programs.LENGTH, size)
    )
    return fully_sharded.around(keras.layers.Dense(50, "tanh"), embedding=one_hot, kind=kind)


def in_a_branch():
    model = dense(EveryOtherStep)
    model.count = model.add_weight((), "zeros", trainable=False)
    return model


MODELS = {**fully_sharded.MODELS, "dense": dense, "in a branch": in_a_branch}


def train(strategy=None, model="dense", optimizer="momentum", swaps=False, **options):
    """Returns the state after two epochs, whose last batch leaves replicas without examples."""

    def compiled():
        built = MODELS[model]()
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        built.compile(fully_sharded.OPTIMIZERS[optimizer](), loss, **options)
        return built

    callbacks = [keras.callbacks.SwapEMAWeights(swap_on_epoch=True)] if swaps else []
    strategy = strategy and programs.strategy_of(**strategy)
    result = oracle.train(strategy, compiled, programs.dataset(), evaluates=False, callbacks=callbacks)
    for weight in result.pop("model").weights:
        copies = getattr(compat.stored(weight), "values", ())
        assert all(np.array_equal(copy.numpy(), copies[0].numpy()) for copy in copies), weight.path
    return result


# By name: the cluster, the arguments of the strategy, the options of the program, and those that only workers get.
CASES = {
    "zero 2x2 everything": (TWO_BY_TWO, ZERO, EVERYTHING, XLA),
    "zero 2x2 everything in a loop": (TWO_BY_TWO, ZERO, EVERYTHING, NO_XLA | LOOP),
    "zero 2x2 sparse": (TWO_BY_TWO, ZERO, {"model": "convolutions", **EVERYTHING}, XLA),
    "zero 2x2 lamb": (TWO_BY_TWO, ZERO, {"optimizer": "lamb"}, XLA | LOOP),
    "zero 2x2 adafactor": (TWO_BY_TWO, ZERO, {"optimizer": "adafactor"}, XLA),
    "zero 2x2 eager": (TWO_BY_TWO, ZERO, {"model": "shared", **EVERYTHING}, {"run_eagerly": True}),
    "zero 2x2 in place": (TWO_BY_TWO, ZERO, {"model": "in place"}, {}),
    "zero 2x2 in a branch": (TWO_BY_TWO, ZERO, {"model": "in a branch"}, LOOP),
    "zero 2x2 table": (TWO_BY_TWO, ZERO, {"model": "table", **EVERYTHING}, {}),
    "zero 2x2 ring": (TWO_BY_TWO, ZERO | {"all_reduce": "ring"}, EVERYTHING, XLA),
    "zero 3 everything": (THREE, ZERO, EVERYTHING, XLA | LOOP),
    "zero 3 muon": (THREE, ZERO, {"optimizer": "muon"}, NO_XLA),
    "zero 3 custom": (THREE, ZERO, {"model": "shared", "optimizer": "custom"}, XLA),
    "weights 3 everything": (THREE, WEIGHTS, EVERYTHING, XLA | LOOP),
    "weights 3 constraint": (THREE, WEIGHTS, {"model": "convolutions"}, XLA),
    "weights 3 and zero": (THREE, WEIGHTS | ZERO, {"optimizer": "clipnorm"}, NO_XLA),
    "weights 2 regularized": (TWO, WEIGHTS, {"model": "regularized"}, NO_XLA | LOOP),
    "weights 2 branches": (TWO, WEIGHTS, {"model": "branches"}, XLA),
    "weights 2 in place": (TWO, WEIGHTS, {"model": "in place"}, XLA),
    "weights 2 quantized": (TWO, WEIGHTS, {"model": "quantized"}, NO_XLA),
    "tensor x zero": (FOUR, ZERO | {"tensor": 2}, {"model": "tied", **EVERYTHING}, XLA),
}
reference = functools.cache(train)


@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_training_equals_one_device(name, gpus):
    cluster, strategy, options, of_workers = CASES[name]
    # Keras creates LoRA weights in float32 under any policy.
    tolerance = 1e-7 if options.get("model") == "quantized" else TOLERANCE
    for result in gpus.call(train, strategy=strategy, **cluster, **options, **of_workers):
        oracle.assert_same_run(result, reference(**options), tolerance)


@pytest.mark.full
def test_sparse_gradients_are_clipped_as_without_sharding(gpus):
    options = {"model": "shared", "optimizer": "clipnorm"}
    expected, _ = gpus.call(train, strategy={"shard_optimizer": False}, **TWO_BY_TWO, **options, **NO_XLA)
    for result in gpus.call(train, strategy=ZERO, **TWO_BY_TWO, **options, **XLA):
        oracle.assert_same_run(result, expected, TOLERANCE)


def resume(strategy, **options):
    return programs.resume(
        programs.strategy_of(**strategy), model="convolutions", optimizer="everything", **options
    )


@pytest.mark.full
def test_a_checkpoint_resumes_exactly_and_on_other_layouts(gpus, tmp_path):
    def run(cluster, strategy, step):
        return gpus.call(resume, strategy=strategy, folder=str(tmp_path), step=step, **cluster, **NO_XLA)[-1]

    whole, resumed = run(TWO_BY_TWO, ZERO, None), run(TWO_BY_TWO, ZERO, 4)
    assert (whole["first"], resumed["first"]) == (0, 2)  # Two steps make one update.
    assert oracle.largest_difference(resumed, whole) == 0
    alone = programs.resume(None, str(tmp_path), 2, model="convolutions", optimizer="everything")
    for other in (alone, run(THREE, WEIGHTS, 2), run(TWO_BY_TWO, ZERO, 4)):
        assert other["first"] and oracle.largest_difference(other, whole) < TOLERANCE


@pytest.mark.full
def test_gpu_workers_extend_a_chain_of_incremental_checkpoints(gpus, tmp_path):
    (_, saved), (restored, final) = (
        gpus.call(incremental.continue_chain, folder=str(tmp_path), where="workers", **cluster)[0]
        for cluster in (TWO, TWO_BY_TWO)
    )
    np.testing.assert_equal(restored, saved)
    with incremental.small_limits():
        incremental.assert_uninterrupted(final, 4)
    assert len(list(tmp_path.glob("checkpoint-*"))) == 4  # `LatestN(1)` keeps the whole chain.


def exchange_tensors(dtypes, **arguments):
    """Gathers and sums tensors with every kind of partition, and returns the kinds of collectives."""
    strategy = programs.strategy_of(shard_optimizer=True, **arguments)
    host, kinds = strategy.extended.groups.data, set()
    devices = host.on_devices.devices
    size = host.num_workers * len(devices)
    divisions = [
        ((2 * size, 3), 0, [2] * size),
        ((3, size, 2), 1, [1] * size),
        ((2, 5 * size + 1), 1, even_sizes(5 * size + 1, size)),
        ((1,), 0, even_sizes(1, size)),
        ((40, 50), 0, [0] * (size - 1) + [40]),
        ((900,), 0, [0, 900] + [0] * (size - 2)),
    ]
    partitions = [
        Partition(host, RowLayout.contiguous(sizes), axis, len(devices)) for _, axis, sizes in divisions
    ]

    def exchange(wholes, parts):
        sums = device_exchange.reduce_scatter([wholes] * len(devices), partitions) if is_summed else []
        return device_exchange.all_gather(parts, partitions), sums

    for dtype in dtypes:
        rng, is_summed = np.random.default_rng(0), host.on_devices.can_scatter and dtype != "int8"
        wholes = [tf.cast(rng.integers(-9, 9, shape), dtype) for shape, _, _ in divisions]
        parts = [
            [p.on(i).take(whole) for p, whole in zip(partitions, wholes, strict=True)]
            for i in range(len(devices))
        ]
        function = tf.function(exchange, autograph=False).get_concrete_function(wholes, parts)
        gathered, sums = function(wholes, parts)
        found, expected = tf.nest.flatten(gathered), wholes * len(devices)
        found += tf.nest.flatten(sums)
        expected += [size * part for part in tf.nest.flatten(parts) if is_summed]
        for one, other in zip(found, expected, strict=True):
            np.testing.assert_array_equal(one.numpy(), other.numpy(), strict=True)
        kinds |= {op.type for op in function.graph.get_operations() if op.type.startswith("Collective")}
    return sorted(kinds)


@pytest.mark.parametrize("cluster", [TWO_BY_TWO, pytest.param(THREE, marks=pytest.mark.full)])
def test_unequal_parts_of_any_dtype(cluster, gpus):
    for kinds in gpus.call(exchange_tensors, dtypes=["float32", "bfloat16", "int8"], **cluster):
        assert {"CollectiveGatherV2", "CollectiveReduceScatterV2", "CollectiveBcastRecvV2"} <= set(kinds)


@pytest.mark.full
def test_tensorflow_orders_eleven_workers_by_name(gpus):
    gpus.call(
        exchange_tensors,
        dtypes=["float32"],
        num_workers=11,
        gpus_per_worker=1,
        fresh=True,
        timeout_seconds=600,
    )


def fit_dense_layers(strategy, optimizer="adam", widths=(128,) * 8, dtype=None, layer=None, **options):
    """Returns the model, and the events of one step."""
    keras.config.set_floatx("float32")
    keras.utils.set_random_seed(0)
    packs = tf.distribute.experimental.CommunicationOptions(bytes_per_pack=2**15)
    with tfdist_ext.MultiWorkerMirroredStrategy(communication_options=packs, **strategy).scope():
        layers = [keras.layers.Dense(width, "tanh", dtype=dtype, **layer or {}) for width in widths]
        model = keras.Sequential([keras.Input((128,)), *layers, keras.layers.Dense(1)])
        clipped = keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam(global_clipnorm=1.0))
        model.compile(clipped if optimizer == "clipped" else optimizer, "mse", **options)
    x, counter = np.random.default_rng(0).random((36, 128), "float32"), traffic.OfStep(1)
    model.fit(oracle.batched((x, x[:, 0]), 12), callbacks=[counter], shuffle=False, verbose=0)
    return model, counter.events


def measure_a_step(**arguments):
    model, events = fit_dense_layers(**arguments)
    own = [event for event in events if event.device == "GPU:0"]
    shards = [compat.parts_of(compat.stored(v))[0] for v in model.optimizer.variables]
    return {
        "traffic": traffic.wire_bytes(own) / (2 * 4 * model.count_params()),
        "largest copy": max(event.bytes for event in events if event.kind in ("to host", "to peer")),
        "python": sum(map(traffic.is_python, events)),
        "collectives": sorted({event.op for event in own if event.kind == "nccl"}),
        "uncompiled": sorted({event.op for event in own if traffic.is_kernel(event)}),
        "slots": sum(math.prod(shard.shape) for shard in shards) / model.count_params(),
    }


# By name: the cluster, the arguments, and the traffic relative to data parallelism.
BUDGETS = {
    "zero 2x2": (TWO_BY_TWO, {"strategy": ZERO, "optimizer": "clipped"}, 1.05),
    "zero 2x2 lamb": (TWO_BY_TWO, {"strategy": ZERO, "optimizer": "lamb"}, 1.05),
    "zero 3": (THREE, {"strategy": ZERO, **NO_XLA}, 1.05),
    # All-reducing and broadcasting one variable costs 1.5 times an all-reduce, where padding would cost 3 times.
    "zero 3 lamb with one matrix": (THREE, {"strategy": ZERO, "optimizer": "lamb", "widths": [512]}, 1.5),
    "weights float16": (TWO, {"strategy": WEIGHTS, "dtype": "mixed_float16"}, 1.05),
    "weights bfloat16": (THREE, {"strategy": WEIGHTS, "dtype": "mixed_bfloat16", **NO_XLA}, 1.05),
    "weights float32": (TWO, {"strategy": WEIGHTS}, 1.5),
}


@pytest.mark.full
@pytest.mark.parametrize("name", BUDGETS)
def test_the_cost_of_a_step(name, emulated_gpus):
    cluster, arguments, limit = BUDGETS[name]
    for step in emulated_gpus.call(measure_a_step, **cluster, **arguments):
        assert 0.9 < step["traffic"] <= limit
        assert step["largest copy"] < 256 and step["python"] == 0  # A bias has 512 bytes.
        assert "all-gather int32" not in step["collectives"]
        # Only an update without XLA takes square roots.
        assert ("Sqrt" in step["uncompiled"]) == (arguments.get("jit_compile") is False)
        if "widths" not in arguments:
            assert step["slots"] < 1.1 * 2 / math.prod(cluster.values())


def train_with_and_without_narrow_gathers(**arguments):
    model, events = fit_dense_layers(WEIGHTS, widths=(128, 65), **arguments)
    with mock.patch.object(StepGraph, "narrowing_casts", lambda *_: []):
        exact, _ = fit_dense_layers(WEIGHTS, widths=(128, 65), **arguments)
    for one, other in zip(model.get_weights(), exact.get_weights(), strict=True):
        np.testing.assert_array_equal(one, other)
    return sum(event.bytes for event in events if event.op == "all-gather half")


@pytest.mark.full
@pytest.mark.parametrize(
    ("dtype", "layer"),
    [
        ("mixed_float16", {}),
        ("mixed_bfloat16", {}),
        ("mixed_bfloat16", {"kernel_regularizer": "l2", "kernel_constraint": "unit_norm"}),
    ],
)
def test_gathers_in_the_compute_dtype_change_no_bit(dtype, layer, emulated_gpus):
    assert all(
        emulated_gpus.call(train_with_and_without_narrow_gathers, dtype=dtype, layer=layer, **TWO, **NO_XLA)
    )


def wait_for_a_late_worker(**arguments):
    options = tf.distribute.experimental.CommunicationOptions(timeout_seconds=10)
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(communication_options=options, **arguments)
    group = strategy.process_group
    with strategy.scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
        model.compile("adam", "mse", **NO_XLA)
    meet = functools.partial(group.barrier, "timed out", stream="test", timeout_seconds=120)
    late = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: group.rank and batch == 1 and meet()
    )
    with pytest.raises(tfdist_ext.CollectiveTimeoutError):
        model.fit(oracle.batched((np.ones((16, 4)),) * 2, 4), callbacks=[late], verbose=0, shuffle=False)
    if not group.rank:
        meet()


@pytest.mark.full
@pytest.mark.parametrize(("cluster", "strategy"), [(TWO_BY_TWO, ZERO), (TWO, WEIGHTS)])
def test_a_late_worker_times_out(cluster, strategy, gpus):
    gpus.call(wait_for_a_late_worker, fresh=True, **cluster, **strategy)
