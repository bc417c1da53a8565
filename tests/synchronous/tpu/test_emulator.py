"""The emulator runs replicated programs, and rejects those that a TPU cannot compile."""

import os
import subprocess
import sys

import numpy as np
import pytest
import tensorflow as tf

from tests.support import tpu_emulator as emulator

pytestmark = [pytest.mark.processes, pytest.mark.full]


def on_cores(cores=4):
    return tf.distribute.TPUStrategy(emulator.resolver(cores))


def replica():
    return tf.distribute.get_replica_context().replica_id_in_sync_group


def results_of(function, *arguments, cores=4):
    strategy = on_cores(cores)
    results = tf.function(lambda: strategy.run(function, arguments))()
    return np.array(strategy.experimental_local_results(results)).tolist()


@pytest.mark.tpu
@pytest.mark.parametrize("cores", [1, 4, 8])
def test_a_step_in_a_loop_updates_the_variables_of_each_core(cores):
    strategy = on_cores(cores)
    with strategy.scope():
        shared = tf.Variable(0.0)
        own = tf.Variable(tf.constant(2**40, tf.int64), synchronization=tf.VariableSynchronization.ON_READ)

    def step(index):
        own.assign_add(tf.cast(replica(), tf.int64))
        if index % 2 == 0:
            shared.assign_add(tf.compat.v1.tpu.cross_replica_sum(tf.cast(replica() + 1, tf.float32)))

    @tf.function
    def steps(count):
        for index in tf.range(count):
            strategy.run(step, (index,))

    steps(tf.constant(3))
    assert [float(copy) for copy in shared.values] == [cores * (cores + 1)] * cores
    assert [int(copy) for copy in own.values] == [2**40 + 3 * core for core in range(cores)]
    assert [(one.sums, one.summed_bytes) for one in emulator.compilations] == [(1, 4)]


@pytest.mark.tpu
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int32"])
def test_collectives_follow_their_groups(dtype):
    def step(_):
        x, groups = tf.cast([10 * replica(), 10 * replica() - 1], dtype), [[0, 2], [3, 1]]
        return (
            tf.raw_ops.CrossReplicaSum(input=x, group_assignment=groups),
            tf.raw_ops.AllToAll(
                input=x, group_assignment=groups, concat_dimension=0, split_dimension=0, split_count=2
            ),
            tf.raw_ops.CollectivePermute(input=x, source_target_pairs=[[0, 1], [1, 3]]),
        )

    summed, exchanged, permuted = map(list, zip(*results_of(step, None), strict=True))
    assert summed == [[20, 18], [40, 38]] * 2
    assert exchanged == [[0, 20], [29, 9], [-1, 19], [30, 10]]
    assert permuted == [[0, 0], [0, -1], [0, 0], [10, 9]]
    assert [(one.sums, one.summed_bytes) for one in emulator.compilations] == [
        (1, 2 * tf.as_dtype(dtype).size)
    ]


@pytest.mark.tpu
def test_captures_constants_and_structures_pass_through():
    strategy, large, counter = on_cores(2), tf.range(1000), tf.Variable(5)

    @tf.function(input_signature=[tf.TensorSpec([None])])
    def run(x):
        size = tf.constant(3)
        return strategy.run(
            lambda: {"x": x + tf.ones([size])[0], "none": None, "rest": (7, large[counter + replica()])}
        )

    for length in (2, 3, 2):
        found = run(tf.zeros([length]))
        assert found["x"].values[1].numpy().tolist() == [1] * length
    assert found["none"] is None and np.array([one.values for one in found["rest"]]).tolist() == [
        [7, 7],
        [5, 6],
    ]
    assert len(emulator.compilations) == 2


@pytest.mark.tpu
def test_the_bridge_broadcasts_a_captured_tensor_to_the_assigned_cores():
    resolver = emulator.resolver(4)
    topology = tf.tpu.experimental.initialize_tpu_system(resolver)
    for assignment in None, tf.tpu.experimental.DeviceAssignment.build(topology, num_replicas=2):
        strategy = tf.distribute.TPUStrategy(resolver, assignment)
        found = tf.function(lambda x, strategy=strategy: strategy.run(lambda: -x))(tf.ones([2]))
        assert np.array(found.values).tolist() == [[-1, -1]] * (2 if assignment else 4)


@pytest.mark.tpu
def test_random_numbers_are_those_of_xla_on_a_cpu():
    def draw(seed):
        return tf.random.stateless_normal([5], seed)

    seed = tf.constant([1, 2])
    assert results_of(draw, seed) == [tf.function(draw, jit_compile=True)(seed).numpy().tolist()] * 4


def lookup(x):
    with tf.init_scope():
        table = tf.lookup.StaticHashTable(tf.lookup.KeyValueTensorInitializer([1], [2]), 0)
    return table.lookup(tf.cast(x, tf.int32))


REJECTED = {
    "float64": (lambda x: tf.cast(tf.sqrt(tf.cast(x, tf.float64)), tf.float32), "no float64"),
    "mask": (lambda x: tf.reduce_sum(x[x > 0]), "dynamic shape"),
    "size": (lambda x: tf.reduce_sum(tf.range(replica())), "compile-time constant|dynamic shape"),
    "python": (lambda x: tf.numpy_function(abs, [x], x.dtype), "PyFunc"),
    "string": (lambda x: tf.strings.length(tf.as_string(x)), "AsString"),
    "table": (lookup, "LookupTableFindV2"),
}


@pytest.mark.tpu
@pytest.mark.parametrize("name", REJECTED)
def test_a_step_that_a_tpu_cannot_compile_fails_when_it_runs(name):
    strategy, (function, reason) = on_cores(), REJECTED[name]
    step = tf.function(lambda x: strategy.run(function, (x,))).get_concrete_function(tf.TensorSpec([3]))
    with pytest.raises(tf.errors.InvalidArgumentError, match=f"(?s)Compilation failure.*({reason})"):
        step(tf.ones([3]))
    assert not emulator.compilations


@pytest.mark.tpu
@pytest.mark.parametrize(("padded", "reason"), [(True, "a dynamic shape"), (False, "the shapes")])
def test_inputs_of_different_shapes_are_rejected(padded, reason):
    strategy = on_cores(2)
    options = tf.distribute.RunOptions(experimental_enable_dynamic_batch_size=padded)

    @tf.function
    def step(size):
        parts = strategy.experimental_distribute_values_from_function(
            lambda one: tf.ones([size + one.replica_id_in_sync_group])
        )
        return strategy.run(tf.reduce_sum, (parts,), options=options)

    with pytest.raises(tf.errors.InvalidArgumentError, match=f"Compilation failure: An input has {reason}"):
        step(tf.constant(2))


@pytest.mark.tpu
@pytest.mark.parametrize("dtype", ["int64", "bool"])
def test_tensorflow_itself_rejects_sums_of_other_dtypes(dtype):
    with pytest.raises(TypeError, match=f"{dtype} not in list of allowed values"):
        results_of(lambda: tf.compat.v1.tpu.cross_replica_sum(tf.cast(replica(), dtype)))


PROGRAM = """
import tensorflow as tf, tfdist_ext
resolver = tf.distribute.cluster_resolver.TPUClusterResolver()
tf.config.experimental_connect_to_cluster(resolver)
tf.tpu.experimental.initialize_tpu_system(resolver)
for strategy in tf.distribute.TPUStrategy(resolver), tfdist_ext.strategy_from_environment():
    count = tf.function(lambda: tf.distribute.get_replica_context().all_reduce("SUM", 1))
    print(int(strategy.run(count).values[0]), len(tf.config.list_logical_devices("TPU")))
"""


def python(*arguments, **options):
    done = subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, cwd=emulator.ROOT, **options
    )
    return done.stdout, done.stderr


def test_the_command_gives_an_unmodified_program_a_tpu_without_jax():
    # Without the emulator, a resolver that has no name would look for one on the network.
    guard = (
        "import sys; sys.modules['jax'] = None; import tensorflow; "
        "sys.modules['tests.support.tpu_emulator.system']\n"
    )
    output, errors = python(
        "-m", "tests.support.tpu_emulator", "--cores", "3", "--", sys.executable, "-c", guard + PROGRAM
    )
    assert output.splitlines()[-2:] == ["3 3", "3 3"], errors


def test_a_preloaded_program_gets_a_tpu_too(preloaded_python):
    program = "import tensorflow as tf; print(len(tf.config.list_physical_devices('TPU')))"
    output, errors = python("-c", program, env=os.environ | emulator.environment(2))
    assert output == "2\n", errors


def test_a_late_installation_is_an_error():
    tf.constant(0)
    with pytest.raises(RuntimeError, match="before the first operation"):
        emulator.install()
