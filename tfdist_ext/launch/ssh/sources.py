"""Identifies a script and its local modules, so that a job does not run an outdated copy of them on every host."""

from __future__ import annotations

import ast
import hashlib
import os
import pathlib
from collections.abc import Iterator


def digest(path: str) -> str | None:
    """Returns the digest of a source file, whatever its line endings, or None if it cannot be read."""
    try:
        return hashlib.sha256(pathlib.Path(path).read_bytes().replace(b"\r\n", b"\n")).hexdigest()
    except OSError:
        return None


def of_script(script: str) -> dict[str, str | None]:
    """Returns the digest of a script, and of each module that its import statements reach in its directory."""
    root, pending, found = pathlib.Path(script).parent, [pathlib.Path(script)], {}
    while pending:
        path = pending.pop()
        if (name := os.path.normpath(path)) not in found:
            found[name] = digest(name)
            pending += _imported(path, root)
    return found


def _imported(path: pathlib.Path, root: pathlib.Path) -> Iterator[pathlib.Path]:
    try:
        tree = ast.parse(path.read_bytes())
    except (OSError, SyntaxError, ValueError):
        return  # Python reports this if the module is imported.
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            base, names = root, [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = path.parent.joinpath(*[".."] * (node.level - 1)) if node.level else root
            names = [".".join(filter(None, [node.module, alias.name])) for alias in node.names]
        else:
            continue
        for name in names:
            module = base
            for part in name.split("."):
                module /= part
                yield from filter(pathlib.Path.is_file, [module / "__init__.py", module.with_suffix(".py")])
