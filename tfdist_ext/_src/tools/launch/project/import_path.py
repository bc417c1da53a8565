"""Puts the packages of a snapshot before installed ones, so that a job never runs an older copy of its own code."""

from __future__ import annotations

import importlib.metadata
import json
import os
import pathlib
import posixpath
import sys
import sysconfig
from collections.abc import Collection, Iterable, Sequence

from tfdist_ext._src.tools.launch.project import entries


def usual_roots(names: Collection[str], own: Iterable[str] = ()) -> list[str]:
    """Returns the directories of a snapshot that are on the import path of every host. Pure.

    Args:
        names: The paths of the snapshot.
        own: The relative directories on the launcher's import path.

    Example:
        >>> usual_roots(["train.py", "src/mine/__init__.py", "examples/demo/yaml.py"])
        ['src']
    """
    sources = [name.split("/") for name in names if name.endswith(".py")]
    roots = [name for name in own if name in names or name == "."]
    if "src/__init__.py" not in names and any(parts[0] == "src" and len(parts) > 2 for parts in sources):
        roots.append("src")
    if "__init__.py" not in names and any(parts[1:] == ["__init__.py"] for parts in sources):
        roots.append(".")
    return list(dict.fromkeys(roots))


def installed_from_folders() -> set[str]:
    """Returns the top-level modules that this environment has got from source folders, as with `pip install -e .`."""
    modules = set[str]()
    for path in (
        one for folder in sys.path for one in pathlib.Path(folder).glob("*.dist-info/direct_url.json")
    ):
        name = path.parent.name.partition("-")[0]
        if name != "tfdist_ext" and "dir_info" in json.loads(path.read_bytes()):
            distribution = importlib.metadata.Distribution.at(path.parent)
            modules.update([name], (distribution.read_text("top_level.txt") or "").split())
            modules.update(
                one.parts[0].removesuffix(".py") for one in distribution.files or () if one.suffix == ".py"
            )
    return modules


def roots_of(modules: Collection[str], names: Collection[str]) -> list[str]:
    """Returns the directories in which a snapshot has top-level modules. Pure.

    Example:
        >>> roots_of(["mine"], ["build/lib/mine/a.py", "libs/a/python/mine/a.py", "data/mine/1.csv"])
        ['libs/a/python']
    """
    sources = [name for name in names if name.endswith(".py") and "build" not in name.split("/")[:-1]]
    places = {place for name in sources for place in (name.removesuffix(".py"), *entries.parents(name))}
    roots: dict[str, str] = {}
    # A regular package wins over a script or a folder with its name.
    for place in sorted(places, key=lambda one: (f"{one}/__init__.py" not in names, one.count("/"), one)):
        root, module = posixpath.split(place)
        if module in modules and not (root and f"{root}/__init__.py" in names):
            roots.setdefault(module, root or ".")
    return list(dict.fromkeys(roots.values()))


def of_tasks(roots: Sequence[str], inherited: str) -> list[str]:
    """Returns the entries of PYTHONPATH, given directories relative to the working directory and its present value."""
    folders = list(dict.fromkeys(map(os.path.abspath, roots)))
    modules = {
        name.removesuffix(".py") for folder in folders if os.path.isdir(folder) for name in os.listdir(folder)
    }
    # As in an installation, a module such as `types` must not hide that of Python.
    if not modules.isdisjoint(sys.stdlib_module_names):
        folders.insert(0, sysconfig.get_path("stdlib"))
    return [*folders, *filter(None, inherited.split(os.pathsep))]
