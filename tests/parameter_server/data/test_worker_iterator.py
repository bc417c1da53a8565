"""The error for a loop that reads a parameter server dataset on the chief."""

import sys
import types

import pytest

from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator

pytestmark = pytest.mark.quick


def test_keras_2_is_named_when_it_is_loaded(monkeypatch):
    monkeypatch.setitem(sys.modules, "tf_keras", types.ModuleType("tf_keras"))
    with pytest.raises(RuntimeError, match="Keras 2.*TF_USE_LEGACY_KERAS"):
        next(WorkerIterator(None, 0))
