"""Emulated TPU cores, on a machine that has none. See "TPU tests" in CONTRIBUTING.md.

Importing this package does not import TensorFlow.
"""

import importlib
import os
import pathlib

from tests.support.tpu_emulator.records import compilations

__all__ = ["compilations", "environment", "install", "resolver"]

ROOT = pathlib.Path(__file__).parents[3]


def install(cores: int = 8) -> None:
    """Gives this process a local TPU. A further call with the same number does nothing.

    Raises:
        RuntimeError: TensorFlow has initialized its devices, or another number of cores is installed.
    """
    _system().install(cores)


def resolver(cores: int | None = None):
    """Returns a `TPUClusterResolver` of the first `cores` installed cores; by default, of all.

    Raises:
        ValueError: Fewer cores are installed.
    """
    return _system().resolver(cores)


def environment(cores: int = 8) -> dict[str, str]:
    """Returns the variables to add to the environment of a Python process, so that it and its children have a TPU."""
    # The first folder has the `sitecustomize` module that runs the loader.
    path = [
        str(ROOT / "tests/support/preloaded/site"),
        str(ROOT),
        *filter(None, [os.environ.get("PYTHONPATH")]),
    ]
    return {
        "EMULATED_TPU_CORES": str(cores),
        "EMULATOR_LOADER": str(ROOT / "tests/support/preloaded/emulators.py"),
        "PYTHONPATH": os.pathsep.join(path),
        "TPU_NAME": "local",
    }


def _system():
    # With the variables of `environment`, the import of TensorFlow calls `install`, so it must come first.
    importlib.import_module("tensorflow")
    return importlib.import_module("tests.support.tpu_emulator.system")
