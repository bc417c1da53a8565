"""A TPU that is missing or does not fit is explained."""

import socket

import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.synchronous.tpu import tpu_connection
from tfdist_ext._src.tools.strategies import from_environment

pytestmark = pytest.mark.quick
VERSIONS = {"tensorflow": "2.21.0", "tensorflow-tpu": None}


def test_an_environment_with_a_tpu_gets_its_strategy(monkeypatch):
    monkeypatch.setenv("TPU_NAME", "local")
    started = []
    connect = tpu_connection.connect
    monkeypatch.setattr(
        tpu_connection,
        "connect",
        lambda name: connect(name, initialize=started.append),
    )
    made = []
    monkeypatch.setattr(
        from_environment, "TPUStrategy", lambda resolver: made.append(resolver) or "the TPU's strategy"
    )
    assert tfdist_ext.strategy_from_environment() == "the TPU's strategy"
    assert made == started and isinstance(made[0], tf.distribute.cluster_resolver.TPUClusterResolver)


def test_this_build_of_tensorflow_has_no_tpu_and_says_what_to_install():
    # The real call, on a machine without a TPU and a TensorFlow without its kernels.
    has_kernels = tpu_connection.installed_versions()["tensorflow-tpu"] is not None
    expected = "No TPU was found for 'local'" if has_kernels else "has no kernels for TPUs"
    with pytest.raises(tfdist_ext.TPUUnavailableError, match=expected) as caught:
        tfdist_ext.strategy_from_environment(tpu="local")
    assert caught.value.tpu == "local" and caught.value.__cause__ is not None
    assert has_kernels or "then `pip install '.[tpu]'`" in str(caught.value)


def test_an_address_where_nothing_listens_is_named_with_the_wait():
    with socket.socket() as bound:  # Bound and not listening: connections are refused.
        bound.bind(("127.0.0.1", 0))
        free_port = bound.getsockname()[1]
        with pytest.raises(
            tfdist_ext.TPUUnavailableError, match=f"127.0.0.1:{free_port} does not answer within"
        ):
            tfdist_ext.strategy_from_environment(tpu=f"grpc://127.0.0.1:{free_port}")


@pytest.mark.parametrize(
    ("failure", "versions", "expected"),
    [
        ("ValueError: Please provide a TPU Name to connect to.", VERSIONS, "Runtime > Change runtime type > TPU"),
        (
            "NotFoundError: '__inference__tpu_init_fn_4' is neither a type of a primitive operation nor a name",
            VERSIONS,
            "runs another version of TensorFlow than this process (2.21.0)",
        ),
        (
            "NotFoundError: anything",
            {"tensorflow": "2.21.0", "tensorflow-tpu": "2.19.1"},
            "Keep the TPU build alone: `pip uninstall -y tensorflow tensorflow-tpu`",
        ),
        (
            "InvalidArgumentError: No OpKernel was registered to support Op 'ConfigureDistributedTPU'",
            {"tensorflow-cpu": "2.20.0", "tensorflow-tpu": None},
            "`pip uninstall -y tensorflow-cpu`, then `pip install '.[tpu]'`",
        ),
        (
            "NotFoundError: anything",
            {"tensorflow-cpu": "2.20.0", "tensorflow-tpu": "2.19.1"},
            "`pip uninstall -y tensorflow-cpu tensorflow-tpu`, then `pip install '.[tpu]'`",
        ),
        (
            "NotFoundError: TPUs not found in the cluster. Failed in initialization: No matching devices",
            {"tensorflow": None, "tensorflow-tpu": "2.20.0"},
            "No TPU was found for 'mine'",
        ),
        (
            "InternalError: TPU is in use [[ConfigureDistributedTPU]]",
            {"tensorflow": None, "tensorflow-tpu": "2.20.0"},
            "(InternalError: TPU is in use",
        ),
        ("UnavailableError: closed [[ConfigureDistributedTPU]]", VERSIONS, "(UnavailableError: closed"),
        ("URLError: <urlopen error [Errno -2] Name or service not known>", VERSIONS, "cannot be looked up from here"),
        ("RuntimeError: TPU is on fire\nand more", VERSIONS, "(RuntimeError: TPU is on fire). Check"),
    ],
)  # fmt: skip
def test_what_tensorflow_says_becomes_a_cause_and_a_fix(failure, versions, expected):
    sentence = tpu_connection.explain("mine", failure, versions)
    assert expected in sentence and "\n" not in sentence
