"""Emulated GPUs for the `tensorflow` wheel, on a machine that has none. See "GPU tests" in CONTRIBUTING.md."""

import contextlib
import os
import pathlib
import tempfile
from collections.abc import Iterator

from tests.support.gpu_emulator.build import library, why_not

__all__ = ["ROOT", "host", "library", "why_not"]

ROOT = pathlib.Path(__file__).parents[3]


@contextlib.contextmanager
def host(num_gpus: int, *, numerics: bool = False) -> Iterator[dict[str, str]]:
    """Yields the environment variables that put Python processes, and their children, on one host with GPUs.

    Args:
        num_gpus: Number of GPUs of the host. `CUDA_VISIBLE_DEVICES` selects among them as usual.
        numerics: Whether products use TensorFloat-32, and atomic updates have a random order.
    """
    # The first folder has the `sitecustomize` module that runs the loader.
    path = [
        str(ROOT / "tests/support/preloaded/site"),
        str(ROOT),
        *filter(None, [os.environ.get("PYTHONPATH")]),
    ]
    with tempfile.TemporaryDirectory(prefix="emulated-gpus-", ignore_cleanup_errors=True) as directory:
        yield {
            "EMULATED_GPUS": str(num_gpus),
            "EMULATED_NUMERICS": str(int(numerics)),
            "EMULATED_GPU_DIR": directory,
            "EMULATED_GPU_LIBRARY": str(library()),
            "EMULATOR_LOADER": str(ROOT / "tests/support/preloaded/emulators.py"),
            "PYTHONPATH": os.pathsep.join(path),
            # Grappler logs errors because it has no properties for these GPUs.
            "TF_CPP_MIN_LOG_LEVEL": os.environ.get("TF_CPP_MIN_LOG_LEVEL", "3"),
        }
