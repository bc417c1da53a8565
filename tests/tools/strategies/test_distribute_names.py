"""Every public name of `tf.distribute` resolves under `tfdist_ext`."""

import importlib
import inspect
import subprocess
import sys

import pytest
import tensorflow as tf

import tfdist_ext

pytestmark = [pytest.mark.quick, pytest.mark.processes]
REPLACED = {
    "MirroredStrategy", "MultiWorkerMirroredStrategy", "ParameterServerStrategy", "ClusterCoordinator", "RemoteValue",
    "TPUStrategy", "experimental_get_current_worker_index",
}  # fmt: skip


def assert_mirrors(original, ours):
    for name in (name for name in dir(original) if not name.startswith("_")):
        theirs, found = getattr(original, name), getattr(ours, name)
        assert name in dir(ours)
        if inspect.ismodule(theirs):
            assert found is importlib.import_module(f"{ours.__name__}.{name}")
            assert_mirrors(theirs, found)
        elif (
            name in REPLACED and theirs is not tf.distribute.experimental.TPUStrategy
        ):  # That one is deprecated.
            assert found.__module__.startswith("tfdist_ext.")
        else:
            assert found is theirs


def test_each_name_is_ours_or_tensorflows():
    assert_mirrors(tf.distribute, tfdist_ext)


def test_the_namespaces_do_not_import_tensorflow():
    code = (
        "import sys, tfdist_ext as t; dir(t), hasattr(t, 'typo'), t.cluster_resolver, t.coordinator,"
        "t.experimental.partitioners; assert 'tensorflow' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_all_errors_are_at_the_top_level():
    for name, value in vars(tfdist_ext.errors).items():
        if inspect.isclass(value) and issubclass(value, tfdist_ext.TfdistError):
            assert getattr(tfdist_ext, name) is value
