"""What is said of trainable variables that get no gradient?"""

from __future__ import annotations

import weakref

from tfdist_ext._src.base import compat

_told: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()


def warn_once(optimizer, missing) -> None:
    """Warns in Keras' own words, once for each optimizer and set of variables.

    Args:
        optimizer: Keras optimizer.
        missing: Those of its variables that have no gradient.
    """
    paths = frozenset(getattr(variable, "path", variable.name) for variable in missing)
    told = _told.setdefault(optimizer, set())
    if paths and paths not in told:
        told.add(paths)
        compat.warn_of_missing_gradients(optimizer, missing)
