"""The releases of TensorFlow and Keras that the private names and the patches were tested with."""

from __future__ import annotations

import re
from collections.abc import Mapping

# The lowest tested release, and the first one above the tested ones.
TESTED = {"TensorFlow": ((2, 20), (2, 23)), "Keras": ((3, 15), (3, 17))}
# The one earlier release of TensorFlow that was tested, for TPUs.
FOR_TPUS = "2.19.1"


def major_minor(version: str) -> tuple[int, ...]:
    """Returns the first two numbers of a version."""
    return tuple(int(part) for part in re.findall(r"\d+", version)[:2])


def is_tested(name: str, version: str) -> bool:
    """Returns whether a version of "TensorFlow" or "Keras" was tested."""
    lowest, above = TESTED[name]
    return lowest <= major_minor(version) < above or (name, version) == ("TensorFlow", FOR_TPUS)


def requirement(name: str) -> str:
    """Returns the tested range of "TensorFlow" or "Keras" in pip's syntax."""
    lowest, above = TESTED[name]
    return f"{name}>={lowest[0]}.{lowest[1]},<{above[0]}.{above[1]}"


def problems(versions: Mapping[str, str]) -> list[str]:
    """Returns a message with the fix for each untested version.

    Args:
        versions: The installed versions of "TensorFlow" and "Keras".
    """
    return [
        f"tfdist_ext is not tested with {name} {version}, and it patches private functions of {name}. Install "
        f"{requirement(name)}."
        for name, version in versions.items()
        if not is_tested(name, version)
    ]
