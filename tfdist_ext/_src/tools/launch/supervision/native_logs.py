"""Removes the log records of TensorFlow's C++ runtime that tell the user nothing.

These are notices that every process prints at startup, complaints about CUDA on a host without a GPU, and copies of
errors that Python receives as exceptions. Fatal records are never removed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import gpu_hardware


def _header(levels: str, files: str) -> str:
    """Returns a pattern for the start of a record, in the format of absl or of TensorFlow's own logging."""
    return (
        rf"(?:[{levels}]\d{{4}} [\d:.]+ +\d+ |\d{{4}}-\d\d-\d\d [\d:.]+: [{levels}] [\w./]*/)"
        rf"(?:{files})\.(?:cc|h):\d+\] "
    )


HEADER = _header("IWEF", r"\w+")
_TRACEBACK = r"Traceback \(most recent call last\):\n"
# A status ends with its source locations, or, before TensorFlow 2.22, with the nodes. It may quote a traceback, which
# differs from one that Python prints by the empty line after the heading.
_STATUS = (
    rf".*\n(?:(?:(?!.*{HEADER}|.*{_TRACEBACK} ).*\n)*?=== Source Location Trace: === *\n(?:\S+:\d+\n)*\n?"
    rf"|(?:{_TRACEBACK}\n(?:  .*\n|\n)+.*\n\n*)?(?:\t \[\[.*\n|Additional GRPC error.*\n.*\n)*)"
)
_ALWAYS = (
    r"WARNING: All log messages before absl::InitializeLog\(\) is called are written to STDERR\n",
    _header("I", "cpu_feature_guard") + r".*\n(?:To enable the following instructions.*\n)?",
    _header("I", "eager_service_impl") + r"SessionOptions.*\n(?:(?:  .*|\w+ \{|\}|\w+: \S+)\n)*\n?",
    _header("I", "port|master|grpc_server_lib|eager_service_impl|generator_dataset_op") + r".*\n",
    _header("I", "mlir_graph_optimization_pass") + r"MLIR V1 optimization pass is not enabled\n",
    _header("I", "coordination_service") + r"Initializing CoordinationService\n",
    _header("IW", "op_kernel|local_rendezvous|destroy_tensor_handle_node") + _STATUS,
    _header("I", "kernel_and_device") + _STATUS,
)
_CUDA_FILES = r"cudart_stub|cuda_(?:platform|driver|diagnostics|executor|dnn|fft|blas)|computation_placer"
_WITHOUT_GPU = (
    _header("IWE", _CUDA_FILES) + _STATUS,
    _header("W", "gpu_device") + r"Cannot dlopen.*\n(?:Skipping registering GPU devices.*\n)?",
)


def noise_pattern(variables: Mapping[str, str]) -> re.Pattern[bytes] | None:
    """Returns what to remove from the standard error of a task on this host, given its environment variables."""
    if environment.variable(environment.NATIVE_LOG_LEVEL, variables) == "0":
        return None
    patterns = _ALWAYS if gpu_hardware.expects_gpu(variables) else _ALWAYS + _WITHOUT_GPU
    return re.compile("|".join(patterns).encode())
