"""Keeps the variables, lookup tables and devices of this process usable when it connects to a cluster.

TensorFlow replaces its local devices unless the new server has the job name and the serialized configuration of the
running context; see `AreLocalDevicesCompatible` in its source. Variables of a replaced device can lose updates
without an error, so the job name must be kept only if the devices are.
"""

from __future__ import annotations

import ctypes
from typing import cast

import tensorflow as tf
from tensorflow.python.eager import context as eager_context

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.compat import c_api

LOCAL_JOB = "localhost"
# Protobuf's `CodedOutputStream::default_serialization_deterministic_`.
_SORTS_MAPS = "_ZN6google8protobuf2io17CodedOutputStream36default_serialization_deterministic_E"
_CONFIG_VTABLE = "_ZTVN10tensorflow11ConfigProtoE"
_BYTE_SIZE = "_ZNK10tensorflow11ConfigProto12ByteSizeLongEv"
_SERIALIZE = "_ZNK6google8protobuf11MessageLite16SerializeToArrayEPvi"
# `EagerContext` starts with its options, and is much longer than this.
_MAX_OFFSET = 256


def can_keep_local_job() -> bool:
    """Returns whether this process is not yet a task of a cluster, and `start_local_server` would lose nothing."""
    context = eager_context.context()
    if context._server_def or context._collective_ops_server_def:
        return False
    return not context._initialized or _running_config() is not None


def start_local_server(server_def: tf.train.ServerDef) -> None:
    """Starts a server of `LOCAL_JOB` on the existing devices, without connecting to its other tasks.

    Raises:
        UnsupportedReleaseError: TensorFlow has replaced the devices nevertheless.
    """
    alone = tf.train.ServerDef()
    alone.CopyFrom(server_def)
    del alone.cluster.job[:]
    alone.cluster.job.extend(job for job in server_def.cluster.job if job.name == LOCAL_JOB)
    if not eager_context.context()._initialized:
        eager_context.set_server_def(alone)
        eager_context.ensure_initialized()
        return
    alone.default_session_config.ParseFromString(_running_config())
    probe = tf.lookup.experimental.MutableHashTable(tf.int64, tf.int64, 0)
    # Otherwise, the order of `device_count` in the serialized configurations depends on memory addresses.
    sorts_maps = ctypes.c_bool.in_dll(c_api.load(), _SORTS_MAPS)
    before, sorts_maps.value = sorts_maps.value, True
    try:
        eager_context.set_server_def(alone)
    finally:
        sorts_maps.value = before
    try:
        probe.size()
    except tf.errors.NotFoundError as error:
        raise errors.UnsupportedReleaseError(
            f"TensorFlow {tf.__version__} replaced its local devices, so existing models can no longer be trained. "
            "Save their weights, restart the process, and create the strategy first."
        ) from error


def _running_config() -> bytes | None:
    """Returns the configuration of the C++ context, or None on an unsupported build.

    Python's copy includes later calls of `tf.config`, and no API returns this one. It is found by its virtual table.
    """
    word = ctypes.sizeof(ctypes.c_void_p)
    try:
        library = c_api.load()
        vtable = ctypes.addressof(ctypes.c_void_p.in_dll(library, _CONFIG_VTABLE)) + 2 * word
        byte_size, serialize, _ = library[_BYTE_SIZE], library[_SERIALIZE], library[_SORTS_MAPS]
    except (errors.UnsupportedReleaseError, AttributeError, ValueError):
        return None
    start = cast(int, c_api.address_in_capsule(eager_context.context()._handle).value)
    for address in range(start, start + _MAX_OFFSET, word):
        if ctypes.c_void_p.from_address(address).value == vtable:
            buffer = ctypes.create_string_buffer(byte_size(ctypes.c_void_p(address)))
            serialize(ctypes.c_void_p(address), buffer, len(buffer))
            return buffer.raw
    return None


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
