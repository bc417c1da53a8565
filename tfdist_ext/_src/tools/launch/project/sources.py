"""Finds a script's local modules and its other imports, so that a job starts only on hosts that have them."""

from __future__ import annotations

import ast
import hashlib
import os
import pathlib
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple


class Sources(NamedTuple):
    """What a script needs.

    Attributes:
        files: The `digest` of the script and of each local module that its import statements reach.
        packages: The other top-level modules that it imports unconditionally.
    """

    files: dict[str, str | None]
    packages: list[str]


def digest(path: str) -> str | None:
    """Returns the digest of a source file, whatever its line endings, or None if it cannot be read."""
    try:
        return hashlib.sha256(pathlib.Path(path).read_bytes().replace(b"\r\n", b"\n")).hexdigest()
    except OSError:
        return None


def of_script(script: str, roots: Sequence[str] = (), module: str | None = None) -> Sources:
    """Follows the import statements of a script.

    Args:
        script: Its path.
        roots: Further directories with local modules.
        module: Its name, if it is run with `-m`.
    """
    depth = (
        module.count(".") + (script.endswith("__main__.py") and not module.endswith("__main__"))
        if module
        else 0
    )
    bases = [pathlib.Path(script).parents[depth], *map(pathlib.Path, [*["."] * bool(module), *roots])]
    pending = [(path, True) for path in (pathlib.Path(script), *_files(module or "", bases))]
    files: dict[str, str | None] = {}
    certain, packages, changes_path = set[str](), set[str](), False
    while pending:
        path, is_certain = pending.pop()
        if (name := os.path.normpath(path)) in (certain if is_certain else files):
            continue
        files[name] = digest(name)
        certain.update([name] * is_certain)
        try:
            tree = ast.parse(source := path.read_bytes())
        except (OSError, SyntaxError, ValueError):
            continue  # Python reports this if the module is imported.
        changes_path |= (
            b"sys.path" in source or b"pip" in source.replace(b'"', b" ").replace(b"'", b" ").split()
        )
        for node, imported, level in _imports(tree):
            places = [path.parent.joinpath(*[".."] * (level - 1))] if level else bases
            is_reached = is_certain and node in tree.body
            pending += [(one, is_reached) for one in _files(imported, places)]
            top = imported.partition(".")[0]
            if is_reached and not level and not any(_is_local(top, base) for base in bases):
                packages.add(top)
    return Sources(files, [] if changes_path else sorted(packages - sys.stdlib_module_names))


def _imports(tree: ast.Module) -> Iterator[tuple[ast.stmt, str, int]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node, alias.name, 0) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield node, ".".join(filter(None, [node.module, alias.name])), node.level


def _is_local(name: str, base: pathlib.Path) -> bool:
    return (base / f"{name}.py").is_file() or any((base / name).glob("*.py"))


def _files(name: str, bases: Sequence[pathlib.Path]) -> list[pathlib.Path]:
    """Returns the files that the import of a dotted name runs, from the first directory that has any."""
    for module in bases:
        found: list[pathlib.Path] = []
        for part in filter(None, name.split(".")):
            module /= part
            found += filter(pathlib.Path.is_file, [module / "__init__.py", module.with_name(f"{part}.py")])
        if found:
            return found
    return []
