"""Names the GPUs that a local job would see. Another process lists them, so that a launcher never loads CUDA."""

from __future__ import annotations

import collections
import json
import subprocess
import sys
from collections.abc import Sequence

from tfdist_ext._src.cluster.host import gpu_hardware

_PROGRAM = """
import json, tensorflow as tf
details = map(tf.config.experimental.get_device_details, tf.config.list_physical_devices("GPU"))
print("\\n" + json.dumps([one.get("device_name") or "GPU" for one in details]))
"""
_TIMEOUT_SECONDS = 120


def names(*, is_expected: bool) -> tuple[str, ...]:
    """Returns the model name of each GPU; none if TensorFlow cannot list them.

    Args:
        is_expected: Whether to start TensorFlow even on a host without any sign of an NVIDIA GPU.
    """
    if not (is_expected or gpu_hardware.expects_gpu()):
        return ()
    try:
        done = subprocess.run(
            [sys.executable, "-P", "-c", _PROGRAM], stdin=subprocess.DEVNULL, capture_output=True,
            timeout=_TIMEOUT_SECONDS,
        )  # fmt: skip
        return tuple(json.loads(done.stdout.splitlines()[-1]))
    except (OSError, subprocess.TimeoutExpired, IndexError, ValueError):
        return ()


def describe(gpus: Sequence[str]) -> str:
    """Returns a list of GPUs for a message.

    Example:
        >>> describe(["Tesla T4", "Tesla T4"]), describe([])
        ('2 x Tesla T4', 'no GPU')
    """
    return " and ".join(f"{count} x {name}" for name, count in collections.Counter(gpus).items()) or "no GPU"
