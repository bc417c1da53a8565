"""Keeps the variables, lookup tables and devices of this process usable when it connects to a cluster.

TensorFlow replaces its local devices unless the new server has the job name and the serialized configuration of the
running context; see `AreLocalDevicesCompatible` in its source.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
from collections.abc import Iterator
from typing import Any

import tensorflow as tf
from absl import logging
from tensorflow.python.eager import context as eager_context

from tfdist_ext.compat import c_api

LOCAL_JOB = "localhost"
# Protobuf's `CodedOutputStream::default_serialization_deterministic_`.
_SORTS_MAPS = "_ZN6google8protobuf2io17CodedOutputStream36default_serialization_deterministic_E"
_TABLES = (
    tf.lookup.StaticHashTable,
    tf.lookup.experimental.MutableHashTable,
    tf.lookup.experimental.DenseHashTable,
)


def is_standalone() -> bool:
    """Returns whether this process is not yet a task of a TensorFlow cluster."""
    context = eager_context.context()
    return not (context._server_def or context._collective_ops_server_def)


def start_local_server(server_def: tf.train.ServerDef) -> None:
    """Starts a server of `LOCAL_JOB` on the existing devices, without connecting to its other tasks."""
    eager_context.ensure_initialized()
    alone = tf.train.ServerDef()
    alone.CopyFrom(server_def)
    del alone.cluster.job[:]
    alone.cluster.job.extend(job for job in server_def.cluster.job if job.name == LOCAL_JOB)
    # The C API adds this option when it creates the context.
    alone.default_session_config.experimental.disable_optimize_for_static_graph = True
    with _keeping_tables(), _sorting_maps():
        eager_context.set_server_def(alone)


@contextlib.contextmanager
def _sorting_maps() -> Iterator[None]:
    """Gives equal configurations equal bytes. Otherwise, the order of `device_count` depends on memory addresses."""
    flag = ctypes.c_bool()
    with contextlib.suppress(OSError, ValueError):  # `_keeping_tables` handles the consequences.
        flag = ctypes.c_bool.in_dll(c_api.open_library(), _SORTS_MAPS)
    before, flag.value = flag.value, True
    try:
        yield
    finally:
        flag.value = before


@contextlib.contextmanager
def _keeping_tables() -> Iterator[None]:
    """Recreates lookup tables if TensorFlow replaces their device. Variables and datasets only need its name."""
    probe = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)
    contents: list[tuple[Any, tf.Tensor, tf.Tensor]] = []
    for table in gc.get_objects():
        if type(table) in _TABLES and hasattr(getattr(table, "_resource_handle_value", None), "numpy"):
            with contextlib.suppress(tf.errors.OpError):  # Its initialization failed.
                contents += [] if table._is_anonymous else [(table, *table.export())]
    yield
    try:
        probe.size()
    except tf.errors.NotFoundError:
        for table, keys, values in contents:
            tf.raw_ops.LookupTableImportV2(table_handle=table._create_resource(), keys=keys, values=values)
        logging.warning(
            "TensorFlow replaced its local devices to connect to the cluster, as it does if `tf.config` changed after "
            "its first operation. Existing models and datasets were kept, but workers cannot read their variables. "
            "Create summary writers and tokenizers again, and reload SavedModels."
        )


def unlist_remote_devices() -> None:
    """Limits `tf.config.list_logical_devices` to this task. Stock strategies take all listed devices for local."""
    context = eager_context.context()
    context._logical_devices = local_devices()
    # TensorFlow counts no GPU on a server of `LOCAL_JOB`.
    context._num_gpus = len(context.list_logical_devices("GPU"))


def local_devices(kind: str | None = None) -> list[tf.config.LogicalDevice]:
    """Returns the logical devices of this task."""
    own = tf.config.list_logical_devices()[0].name.partition("/device:")[0]
    return [one for one in tf.config.list_logical_devices(kind) if one.name.partition("/device:")[0] == own]


def all_local_devices() -> list[str]:
    """Returns the names of this task's logical GPUs, or of its logical CPUs if it has none."""
    return [device.name for device in local_devices("GPU") or local_devices("CPU")]


def cluster_devices(kind: str) -> list[tf.DeviceSpec]:
    """Returns the devices of one type on all connected tasks, whether they are listed or not."""
    eager_context.ensure_initialized()
    devices = map(tf.DeviceSpec.from_string, eager_context.context().devices())
    return [device for device in devices if device.device_type == kind]
