"""The environment variables that give synchronous strategies their runtime defaults."""

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.base import builds, compat
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.servers import server
from tfdist_ext._src.step.keras import fused_updates

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("value", "num_calls"), [("", 1), ("0", 0)])
def test_freed_memory_is_kept_unless_the_user_opts_out(value, num_calls, monkeypatch):
    calls = []
    monkeypatch.setattr(server, "keep_freed_memory", lambda: calls.append(None))
    monkeypatch.setenv(environment.KEEP_FREED_MEMORY, value)
    tfdist_ext.MirroredStrategy()
    assert len(calls) == num_calls


@pytest.mark.parametrize("options", [{}, {"jit_compile": False}, {"run_eagerly": True}])
def test_xla_applies_unless_the_script_decides(options, monkeypatch):
    monkeypatch.setenv(environment.XLA, "1")
    with tfdist_ext.MirroredStrategy().scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse", **options)
    assert model.jit_compile == (not options)


@pytest.mark.parametrize(("jit_compile", "expected"), [("auto", False), (True, True)])
def test_turning_xla_off_changes_nothing_on_cpus(jit_compile, expected, monkeypatch):
    monkeypatch.setenv(environment.XLA, "0")
    with tfdist_ext.MirroredStrategy().scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse", jit_compile=jit_compile)
    assert model.jit_compile == expected and fused_updates.allows_xla(model)


def test_the_cpu_of_a_tpu_host_does_not_use_xla(monkeypatch, recwarn):
    monkeypatch.setattr(compat, "has_xla_for_cpus", lambda: False)
    with tfdist_ext.MirroredStrategy(["CPU:0"]).scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    devices = [tf.config.PhysicalDevice("/physical_device:TPU:0", "TPU")]
    monkeypatch.setattr(tf.config, "list_physical_devices", lambda *_: devices)
    plain = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    for one in (model, plain):
        one.compile("sgd", "mse")
    assert plain.jit_compile and not model.jit_compile
    assert not any("XLA" in str(one.message) for one in recwarn)


def test_only_the_tpu_build_lacks_xla_for_cpus():
    assert compat.has_xla_for_cpus() == ("tensorflow-tpu" not in builds.installed_builds())


@pytest.mark.parametrize("has_xla", [True, False])
def test_a_build_without_xla_for_cpus_compiles_nothing(has_xla, monkeypatch, recwarn):
    monkeypatch.setattr(compat, "has_xla_for_cpus", lambda: has_xla)
    with tfdist_ext.MirroredStrategy(["CPU:0"]).scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse", jit_compile=True)
    assert model.jit_compile == has_xla != any("no XLA for CPUs" in str(one.message) for one in recwarn)

    large, optimizer = keras.Variable("zeros", (2**18,)), keras.optimizers.RMSprop()
    optimizer.build([large])
    with fused_updates.fusing(optimizer):
        update = tf.function(lambda: optimizer.apply([tf.ones(2**18)]), autograph=False)
        assert ("_XlaMustCompile" in str(update.get_concrete_function().graph.as_graph_def().node)) == has_xla


def test_the_bucket_size_is_validated():
    assert environment.bucket_bytes({environment.BUCKET_BYTES: "1024"}) == 1024
    with pytest.raises(ValueError, match="positive number of bytes"):
        environment.bucket_bytes({environment.BUCKET_BYTES: "4MB"})
