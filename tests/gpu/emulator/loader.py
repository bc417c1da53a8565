"""Installs the emulator in this process: now if TensorFlow is imported, and otherwise right after its import.

`tests/preloaded` runs this file in every Python process that has the variables of `emulator.host`.
"""

import ctypes
import importlib.util
import os
import sys


def _install():
    ctypes.CDLL(os.environ["EMULATED_GPU_LIBRARY"]).install()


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
