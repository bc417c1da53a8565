"""Closes the eager context that a worker keeps from before it was disconnected.

When a worker rejoins without having restarted, TensorFlow creates a new context with the ID of the old one. A call that
is still running keeps the old context alive, and the two then share the rendezvous and the session, which are looked up
by that ID. When the call ends, the old context aborts the rendezvous and deletes the session. From then on every eager
copy of a tensor from the worker fails with `AbortedError: Cleanup <context ID>`. See `EagerServiceImpl::CreateContext`.

TensorFlow has no Python bindings for the requests that are needed to wait for the old context, so they are encoded here
as defined in its `eager_service.proto` and `worker.proto`.
"""

from __future__ import annotations

import contextlib
import ctypes
import struct
import time
from typing import TYPE_CHECKING

import tensorflow as tf
from tensorflow.python import pywrap_tfe
from tensorflow.python.eager import context as eager_context

if TYPE_CHECKING:
    import grpc

_CALL_TIMEOUT_SECONDS = 5.0
_POLL_SECONDS = 0.05

_proxy_option: tuple[str, int | str] = ("grpc.enable_http_proxy", 0)


def reach_workers_through(proxy_url: str) -> None:
    """Makes `close_worker_context` connect through an HTTP proxy instead of directly."""
    global _proxy_option
    _proxy_option = ("grpc.http_proxy", proxy_url)


def close_worker_context(address: str, timeout_seconds: float) -> bool:
    """Closes this process's context on a worker and waits until it is destroyed.

    Args:
        address: `host:port` of the worker.
        timeout_seconds: How long to wait for the calls that still run in the context.

    Returns:
        False if the context still exists after the timeout. True if it is gone or the worker cannot be asked.
    """
    # A dependency of TensorFlow that is only needed after a worker was lost.
    import grpc

    context_id = _context_id()
    deadline = time.monotonic() + timeout_seconds
    with grpc.insecure_channel(address, options=[_proxy_option]) as channel:
        # KeepAlive fails if the context is already closed or the worker has restarted.
        with contextlib.suppress(grpc.RpcError):
            request = struct.pack("<BQ", 0x09, context_id)  # fixed64 context_id = 1
            response = _call(channel, "eager.EagerService/KeepAlive", request)
            # With the old context's view ID, a request that arrives late cannot close the new context.
            view_id = int.from_bytes(response[1:9], "little")  # fixed64 context_view_id = 1
            request += struct.pack("<BQ", 0x11, view_id)  # fixed64 context_view_id = 2
            _call(channel, "eager.EagerService/CloseContext", request)
        while _has_session(channel, context_id):
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_SECONDS)
    return True


def is_context_aborted(error: BaseException) -> bool:
    """Returns whether an error means that a worker needs a new context because its rendezvous was aborted."""
    # The message has the ID as a signed number. Any other number is the ID of a single step.
    return (
        isinstance(error, tf.errors.AbortedError)
        and f"Cleanup {ctypes.c_int64(_context_id()).value}" in error.message
    )


def _context_id() -> int:
    eager_context.ensure_initialized()
    return pywrap_tfe.TFE_GetContextId(eager_context.context()._handle)


def _call(channel: grpc.Channel, method: str, request: bytes) -> bytes:
    return channel.unary_unary(f"/tensorflow.{method}")(request, timeout=_CALL_TIMEOUT_SECONDS)


def _has_session(channel: grpc.Channel, context_id: int) -> bool:
    """Returns whether the worker has the session that a context deletes as the last step of its destruction."""
    import grpc

    name = f"eager_{context_id}".encode()
    # string session_handle = 2; bool create_worker_session_called = 3
    request = bytes([0x12, len(name), *name, 0x18, 1])
    try:
        # Without a graph handle this has no effect. The error names the first lookup that failed: session or graph.
        _call(channel, "WorkerService/DeregisterGraph", request)
    except grpc.RpcError as error:
        return "Graph handle is not found" in str(error)
    return True
