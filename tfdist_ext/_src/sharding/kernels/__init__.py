"""Optional compiled loops over the IDs and rows of embedding tables. Each caller has an equivalent without them."""

from __future__ import annotations

import functools
import types

from absl import logging

from tfdist_ext._src.cluster import environment

DTYPES = ("float32", "float64")


def load() -> types.ModuleType | None:
    """Returns the module `loops`, or None if Numba is unavailable or the kernels are turned off."""
    return _imported() if environment.uses_kernels() else None


@functools.cache
def _imported() -> types.ModuleType | None:
    try:
        import numba
    except (ImportError, OSError) as error:
        logging.warning(
            "Embedding tables are faster with compiled kernels: `pip install 'tfdist_ext[kernels]'`. Only speed is "
            "affected; set %s=0 to silence this. Importing Numba failed: %s",
            *(environment.KERNELS, error),
        )
        return None
    if vars(numba.config)["DISABLE_JIT"]:
        return None
    from tfdist_ext._src.sharding.kernels import loops

    return loops
