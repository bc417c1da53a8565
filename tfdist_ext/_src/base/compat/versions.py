"""Compares the imported TensorFlow and Keras with the tested releases."""

from __future__ import annotations

import warnings

import keras
import tensorflow as tf

from tfdist_ext._src.base import releases

# On one device the logged loss of each of several outputs is a mean over batches, or over rows from Keras 3.16 on.
KERAS_LOGS_OUTPUTS_BY_ROWS = releases.major_minor(keras.__version__) >= (3, 16)


def installed() -> str:
    """Names the installed releases."""
    return f"TensorFlow {tf.__version__} with Keras {keras.__version__}"


def tested() -> str:
    """Names the releases that are known to work."""
    return " and ".join(map(releases.requirement, releases.TESTED))


def untested() -> list[str]:
    """Returns a message for each of TensorFlow and Keras whose version is untested."""
    return releases.problems({"TensorFlow": tf.__version__, "Keras": keras.__version__})


def check_versions() -> None:
    """Warns if TensorFlow or Keras is outside the tested range.

    Runs on: every task, at the first strategy.
    """
    for message in untested():
        warnings.warn(
            f"{message} `tfdist-ext doctor` lists the patches that cannot be applied.", stacklevel=3
        )
