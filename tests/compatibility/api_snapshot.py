"""Adds the declared public API to `public_api.jsonl`; see README.md.

Each line is one entry: `[kind, name, *details]`. Entries are never removed.
"""

import ast
import contextlib
import enum
import functools
import inspect
import io
import json
import pathlib
import re
from collections.abc import Callable, Iterator
from typing import Any

import tfdist_ext
from tests.docs import declarations
from tfdist_ext.launch import command

SNAPSHOT = pathlib.Path(__file__).with_name("public_api.jsonl")
PACKAGE = pathlib.Path(tfdist_ext.__file__).parent
Entry = list[Any]


def parameters(function: Callable[..., object]) -> list[str] | None:
    """Returns a signature such as `["a", "b=1", "*", "c=None"]`, or None if Python cannot determine it."""
    if isinstance(function, enum.EnumType):
        # The signature is Python's own, and differs between its versions. This is that of 3.11.
        return "value names=None * module=None qualname=None type=None start=1 boundary=None".split()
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


def python_entries() -> Iterator[Entry]:
    """Yields the names, signatures and exception bases that the API reference declares, and the top-level modules."""
    top_level = {name: getattr(tfdist_ext, name) for name in tfdist_ext.__all__}
    yield from (["name", f"tfdist_ext:{name}"] for name in top_level if inspect.ismodule(top_level[name]))
    for declaration in declarations.read():
        path, value = f"{declaration.module}:{declaration.name}", declaration.value
        if declaration.module != "tfdist_ext" and top_level.get(declaration.name) is value:
            yield ["name", path]
            path = f"tfdist_ext:{declaration.name}"
        yield ["call", path, parameters(value)] if callable(value) else ["name", path]
        if inspect.isclass(value) and issubclass(value, BaseException):
            yield ["bases", path, [base.__name__ for base in value.__mro__[1:-1]]]
        for name in declaration.members:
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
        entries += [["variable", name] for name in re.findall(r'"(TFDIST_[A-Z_]*[A-Z])"', source)]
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
