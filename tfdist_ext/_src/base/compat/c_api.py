"""Loads the C functions with which the chief sends functions to tasks without holding the GIL."""

from __future__ import annotations

import ctypes
import os

import tensorflow as tf

from tfdist_ext._src.base import errors, releases

_LIBRARY = "libtensorflow_cc.so.2"
_FUNCTIONS = (
    "TFE_ContextAddFunction TFE_ContextRemoveFunction TF_NewStatus TF_DeleteStatus TF_GetCode TF_Message"
).split()


def open_library() -> ctypes.CDLL:
    """Returns TensorFlow's C library without checks, or raises `OSError`."""
    return ctypes.CDLL(os.path.join(tf.sysconfig.get_lib(), _LIBRARY))


def load() -> ctypes.CDLL:
    """Returns TensorFlow's C library.

    Raises:
        UnsupportedReleaseError: The patches that need it cannot be applied. The message names them and the consequence.
    """
    # The patch reads a pointer from a pybind11 object. With another layout, that would crash the process.
    if not releases.is_tested("TensorFlow", tf.__version__):
        raise _not_applied(
            f"they depend on the memory layout of TensorFlow, and {tf.__version__} is untested"
        )
    try:
        library = open_library()
        for name in _FUNCTIONS:
            library[name]
    except (OSError, AttributeError) as error:
        raise _not_applied(f"this build of TensorFlow lacks {_LIBRARY} or its C API ({error})") from error
    library.TF_NewStatus.restype, library.TF_Message.restype = ctypes.c_void_p, ctypes.c_char_p
    return library


def address_in_capsule(capsule: object) -> ctypes.c_void_p:
    """Returns the pointer that a Python capsule holds."""
    api = ctypes.pythonapi
    api.PyCapsule_GetName.argtypes, api.PyCapsule_GetName.restype = [ctypes.py_object], ctypes.c_char_p
    api.PyCapsule_GetPointer.argtypes = [ctypes.py_object, ctypes.c_char_p]
    api.PyCapsule_GetPointer.restype = ctypes.c_void_p
    return ctypes.c_void_p(api.PyCapsule_GetPointer(capsule, api.PyCapsule_GetName(capsule)))


def _not_applied(reason: str) -> errors.UnsupportedReleaseError:
    return errors.UnsupportedReleaseError(
        "The patches of `Context.add_c_function`, `Context.remove_function` and `_DefinedFunctionDeleter.__del__` "
        f"cannot be applied: {reason}. As a result, a worker or parameter server that freezes can hang the chief of "
        "a ParameterServerStrategy, with no timeout. Other strategies are unaffected. Install an official build of "
        f"{releases.requirement('TensorFlow')}."
    )
