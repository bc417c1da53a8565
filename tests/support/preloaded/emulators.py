"""Installs the GPU or TPU emulator: now if TensorFlow is imported, and otherwise right after its import.

Every Python process with the environment variables of an emulator runs this file.
"""

import ctypes
import importlib.util
import os
import sys


def _install():
    if library := os.environ.get("EMULATED_GPU_LIBRARY"):
        ctypes.CDLL(library).install()
    if cores := os.environ.get("EMULATED_TPU_CORES"):
        # A preloaded program does not have its own path yet.
        sys.path.append(os.environ["EMULATOR_LOADER"].removesuffix("/tests/preloaded/emulators.py"))
        importlib.import_module("tests.support.tpu_emulator").install(int(cores))


class _AfterTensorFlow:
    """An import hook. It stays until the import, because `find_spec` is also called without importing."""

    def find_spec(self, name, path, target=None):
        if name != "tensorflow" or self not in sys.meta_path:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(name)
        sys.meta_path.insert(0, self)
        execute = spec.loader.exec_module

        def execute_and_install(module):
            sys.meta_path.remove(self)
            execute(module)
            _install()

        spec.loader.exec_module = execute_and_install
        return spec


if "tensorflow" in sys.modules:
    _install()
else:
    sys.meta_path.insert(0, _AfterTensorFlow())
