"""Describes the user's program: its script, its command line and the local modules that it has imported."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import os
import pathlib
import re
import sys
import types
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.base import package
from tfdist_ext._src.cluster.checks import arguments

_STANDARD_LIBRARY = pathlib.Path(os.__file__).parent
# These belong to this package, the host or AutoGraph. The script is compared separately.
_NOT_THE_USERS = re.compile(r"tfdist_ext(\.|$)|(site|user)customize$|__")
_STRING_OR_COMMENT = re.compile(
    rb"""#[^\n]*|'''(?:\\.|[^\\])*?'''|\"\"\"(?:\\.|[^\\])*?\"\"\"|'(?:\\.|[^'\\\n])*'|"(?:\\.|[^"\\\n])*\"""",
    re.DOTALL,
)
_PATH_LITERAL = re.compile(rb"""['"](~|\.\.?|\w+:/)?/[\w./]""")


@dataclasses.dataclass(frozen=True)
class _Command:
    script: str
    words: Sequence[str]
    flags: Mapping[str, str]


_declared: _Command | None = None


def declare(script: str, words: Sequence[str], flags: Mapping[str, str]) -> None:
    """Names the script that a launcher is about to run in this process, its arguments, and the launcher's own flags."""
    global _declared
    _declared = _Command(script, words, flags)


def describe(script: str | None = None) -> dict[str, Any]:
    """Returns the program's fields of a task's record. By default, `script` is the one that this process runs."""
    script = script or _script()
    facts: dict[str, Any] = {"flags": dict(_declared.flags) if _declared else {}}
    if script is None or (source := _read(script)) is None:
        return facts
    facts |= {
        "main_script": os.path.basename(script),
        "main_script_sha256": hashlib.sha256(source).hexdigest(),
    }
    if (words := _words(script)) is not None:
        facts["arguments"] = arguments.describe(words)
    return facts


def local_modules() -> dict[str, str]:
    """Returns a digest of each imported Python file that is not part of an installed package, by relative path.

    Configuration files that the command line names count as modules.
    """
    return {**_settings_files(tuple(_words(_script()) or ())), **_imported(len(sys.modules))}


def digest_of_module(source: bytes) -> str:
    """Ignores comments, blank lines and the paths that a module of settings may hold for its host."""

    def reduced(match: re.Match[bytes]) -> bytes:
        return b"" if match[0].startswith(b"#") else b"'/'" if _PATH_LITERAL.match(match[0]) else match[0]

    lines = map(bytes.rstrip, _STRING_OR_COMMENT.sub(reduced, source).splitlines())
    return hashlib.sha256(b"\n".join(filter(None, lines))).hexdigest()[:16]


def _words(script: str | None) -> Sequence[str] | None:
    """Returns the arguments; None in a notebook kernel, a Ray worker or one of this package's own programs."""
    if _declared:
        return _declared.words
    path = pathlib.Path(script or "").absolute()
    is_infrastructure = _is_installed(path.parent) or path.is_relative_to(package.ROOT)
    return sys.argv[1:] if path.suffix == ".py" and not is_infrastructure else None


@functools.cache
def _settings_files(words: tuple[str, ...]) -> dict[str, str]:
    contents = {path: _read(path) for path in arguments.settings_files(words) if os.path.isfile(path)}
    # Paths need no quotes in most of these formats.
    return {
        path: digest_of_module(re.sub(rb"(?<=[\s=])(~|\.\.?|\w+:/)?/[\w.]\S*", b"/", content))
        for path, content in contents.items()
        if content is not None
    }


@functools.lru_cache(maxsize=1)
def _imported(num_modules: int) -> dict[str, str]:
    """Walks all modules, which is too slow to repeat in every Keras call unless their number has changed."""
    found = {}
    for name, module in sys.modules.copy().items():
        # Ordinary attribute access would load a lazy module.
        if issubclass(type(module), types.ModuleType):
            file = object.__getattribute__(module, "__dict__").get("__file__")
            if isinstance(file, str) and (described := _describe_module(name, file)):
                found[described[0]] = described[1]
    return dict(sorted(found.items()))


@functools.cache
def _describe_module(name: str, file: str) -> tuple[str, str] | None:
    """Returns a relative path and a digest. A later edit changes neither the loaded code nor this result."""
    if not file.endswith(".py") or _NOT_THE_USERS.match(name):
        return None
    path, depth = pathlib.Path(file).absolute(), name.count(".") + file.endswith("__init__.py")
    root = path.parents[min(depth, len(path.parents) - 1)]
    if _is_installed(path.parent) or _holds_distributions(root) or (source := _read(file)) is None:
        return None
    ending = "/__init__.py" if path.stem == "__init__" else ".py"
    return name.replace(".", "/") + ending, digest_of_module(source)


@functools.cache
def _is_installed(directory: pathlib.Path) -> bool:
    in_site = not {"site-packages", "dist-packages"}.isdisjoint(directory.parts)
    return in_site or directory.is_relative_to(_STANDARD_LIBRARY)


@functools.cache
def _holds_distributions(directory: pathlib.Path) -> bool:
    """Returns whether `pip install --target` has filled a directory other than that of the script."""
    return directory != pathlib.Path(_script() or "").absolute().parent and any(directory.glob("*.dist-info"))


def _script() -> str | None:
    return _declared.script if _declared else getattr(sys.modules.get("__main__"), "__file__", None)


def _read(path: str) -> bytes | None:
    """Returns a source file with Unix line endings, or None if it is in an archive or was removed."""
    try:
        return pathlib.Path(path).read_bytes().replace(b"\r\n", b"\n")
    except OSError:
        return None
