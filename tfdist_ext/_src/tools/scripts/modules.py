"""Finds the file that `python -m` would run."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Sequence


def find(name: str, roots: Sequence[str] = ()) -> str:
    """Returns the absolute path of a module, or of a package's `__main__.py`, without importing anything.

    Args:
        name: The dotted name.
        roots: Directories to search after the working directory, and before installed packages.

    Raises:
        ValueError: There is no such source file.
    """
    top, *rest = parts = name.split(".")
    if all(part and os.sep not in part for part in parts):
        places = [os.path.join(root, top) for root in (".", *roots)]
        if (spec := importlib.util.find_spec(top)) is not None:
            places += spec.submodule_search_locations or [str(spec.origin).removesuffix(".py")]
        for place in places:
            path = os.path.join(place, *rest)
            for file in (os.path.join(path, "__main__.py"), f"{path}.py"):
                if os.path.isfile(file):
                    return os.path.abspath(file)
    hint = (
        " Pass a script without -m" if name.endswith(".py") else " Run the command where `python -m` finds it"
    )
    raise ValueError(f"there is no module {name!r}, and no package of that name with a __main__.py.{hint}")
