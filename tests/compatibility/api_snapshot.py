"""Adds the public API of the importable `tfdist_ext` to `public_api.jsonl`; see README.md.

Each line is one entry: `[kind, name, *details]`. Entries are never removed.
"""

import ast
import contextlib
import functools
import importlib
import inspect
import io
import json
import pathlib
import pkgutil
import re
from collections.abc import Callable, Iterator
from typing import Any

import tfdist_ext
from tfdist_ext.launch import command

SNAPSHOT = pathlib.Path(__file__).with_name("public_api.jsonl")
PACKAGE = pathlib.Path(tfdist_ext.__file__).parent
Entry = list[Any]


def parameters(function: Callable[..., object]) -> list[str] | None:
    """Returns a signature such as `["a", "b=1", "*", "c=None"]`, or None if Python cannot determine it."""
    try:
        signature = inspect.signature(function)
    except ValueError:
        return None
    found = []
    for name, parameter in signature.parameters.items():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in found:
            found.append("*")
        if name.startswith("_") or parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            continue
        is_literal = isinstance(parameter.default, int | float | str | tuple | None)
        default = repr(parameter.default) if is_literal else "..."
        found.append(name if parameter.default is parameter.empty else f"{name}={default}")
    return found


@functools.cache
def members(cls: type) -> set[str]:
    """Returns the public methods, fields and documented attributes that this package gives a class."""
    names: set[str] = set()
    for base in cls.__mro__:
        if base.__module__.startswith("tfdist_ext"):
            section = inspect.cleandoc(base.__doc__ or "").partition("Attributes:\n")[2].partition("\n\n")[0]
            names.update(vars(base), inspect.get_annotations(base), re.findall(r"(?m)^    (\w+):", section))
    return {name for name in names if not name.startswith("_")}


def python_entries() -> Iterator[Entry]:
    """Yields the names, signatures and exception bases of everything in the API reference."""
    reference = "\n".join(page.read_text() for page in (PACKAGE.parent / "docs/api").glob("*.md"))
    paths = [":".join(found) for found in re.findall(r"auto(?:function|class):: (\S+)\.(\w+)", reference)]
    for name in ["tfdist_ext", *re.findall(r"automodule:: (\S+)", reference)]:
        namespace = vars(importlib.import_module(name))
        own = [key for key, value in namespace.items() if getattr(value, "__module__", None) == name]
        paths += [f"{name}:{key}" for key in namespace.get("__all__", own) if not key.startswith("_")]
    described = set()
    for path in sorted(paths, reverse=True):
        value = pkgutil.resolve_name(path)
        if not callable(value) or value in described:
            yield ["name", path]
            continue
        described.add(value)
        yield ["call", path, parameters(value)]
        if inspect.isclass(value):
            if issubclass(value, BaseException):
                yield ["bases", path, [base.__name__ for base in value.__mro__[1:-1]]]
            for name in members(value):
                member = getattr(value, name, None)
                yield (
                    ["call", f"{path}.{name}", parameters(member)]
                    if inspect.isroutine(member) and callable(member)
                    else ["member", path, name]
                )


def help_text(*arguments: str) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.suppress(SystemExit):
        command.main([*arguments, "--help"])
    return output.getvalue()


def flag_entries(*subcommand: str) -> Iterator[Entry]:
    """Yields the flags of a subcommand and of its own subcommands."""
    text = help_text(*subcommand)
    for flag in re.findall(r"(?m)^  (?:-\w.*?, )?(--[\w-]+)", text):
        yield ["flag", " ".join(subcommand), flag]
    for name in re.findall(r"(?m)^    (\w+)", text.partition("options:")[0]):
        yield from flag_entries(*subcommand, name)


@functools.cache
def string_entries() -> list[Entry]:
    """Returns the command-line flags, environment variables, events and event fields."""
    entries = []
    for name in re.findall(r"(?m)^  (\w+) ", help_text()):
        entries += flag_entries(name)
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text()
        entries += [["variable", name] for name in re.findall(r'"(TFDIST_[A-Z_]+)"', source)]
        for node in ast.walk(ast.parse(source)) if "events.emit" in source else ():
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "events.emit":
                event = ["event", ast.literal_eval(node.args[0])]
                entries += [event, *([*event, field.arg] for field in node.keywords if field.arg)]
    return entries


def current_lines() -> set[str]:
    return {json.dumps(entry) for entry in (*python_entries(), *string_entries())}


if __name__ == "__main__":
    lines = current_lines().union(SNAPSHOT.read_text().splitlines())
    SNAPSHOT.write_text("".join(f"{line}\n" for line in sorted(lines)))
