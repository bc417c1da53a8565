"""Compiles and runs a replicated program on jaxlib's CPU client, with one thread for each replica.

It does not use JAX itself: TensorFlow imports JAX if it is installed, which would slow down every test process.
"""

import collections
import functools

import numpy as np
from jaxlib import _jax, xla_client

from tests.support.tpu_emulator import records

# By default, XLA aborts the process if a replica is 40 seconds late for a collective.
_OPTIONS = [("xla_cpu_collective_call_terminate_timeout_seconds", 3600)]
_ArrayType = collections.namedtuple("_ArrayType", "shape dtype weak_type")


@functools.cache
def _client(num_replicas):
    return xla_client.make_cpu_client(num_devices=num_replicas)


def _sharding(devices):
    """Only lists the devices: the copies of an array differ."""
    return _jax.GSPMDSharding(xla_client.DeviceList(tuple(devices)), xla_client.HloSharding.replicate())


class Executable:
    """A compiled program."""

    def __init__(self, computation: xla_client.XlaComputation, num_replicas: int):
        client = _client(num_replicas)
        self._devices = client.devices()
        self._sharding = _sharding(self._devices)
        options = xla_client.CompileOptions()
        options.num_replicas, options.env_option_overrides = num_replicas, _OPTIONS
        options.device_assignment = xla_client.DeviceAssignment.create(np.arange(num_replicas)[:, None])
        module = _jax.mlir.hlo_to_stablehlo(computation.as_serialized_hlo_module_proto())
        self._loaded = client.compile_and_load(module, xla_client.DeviceList(tuple(self._devices)), options)
        records.compilations.append(records.Compilation.of(computation.as_hlo_module().to_string()))

    def __call__(self, operands: list[list[np.ndarray]]) -> list[list[np.ndarray]]:
        """Runs the program. Each operand and each result has one array for every replica."""
        arrays = [self._put(copies) for copies in operands]
        results = self._loaded.execute_sharded(arrays).disassemble_into_single_device_arrays()
        return [
            [np.array(one._single_device_array_to_np_array_did_copy()[0]) for one in copies]
            for copies in results
        ]

    def _put(self, copies):
        kind = _ArrayType(copies[0].shape, copies[0].dtype, False)
        # The program overwrites the buffers of variables, so they must not be TensorFlow's.
        copying = _jax.HostBufferSemantics.IMMUTABLE_ONLY_DURING_CALL
        parts = [
            _jax.batched_device_put(
                kind,
                _sharding([device]),
                [copy],
                [device],
                host_buffer_semantics=copying,
                enable_x64=True,
            )
            for copy, device in zip(copies, self._devices, strict=True)
        ]
        return _jax.ArrayImpl(kind, self._sharding, parts, committed=True, _skip_checks=True)
