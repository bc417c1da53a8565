"""The environment variables that give synchronous strategies their runtime defaults."""

import keras
import pytest

import tfdist_ext
from tfdist_ext.cluster import environment, server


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


def test_the_bucket_size_is_validated():
    assert environment.bucket_bytes({environment.BUCKET_BYTES: "1024"}) == 1024
    with pytest.raises(ValueError, match="positive number of bytes"):
        environment.bucket_bytes({environment.BUCKET_BYTES: "4MB"})
