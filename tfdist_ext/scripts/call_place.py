"""Describes where a script calls `fit`: the calls that lead there, and the variables of the loops around them.

Line numbers are not used, so that an edit elsewhere in the script changes nothing.
"""

from __future__ import annotations

import ast
import collections
import functools
import itertools
import linecache
import numbers
import sys
import traceback
import zlib
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any, NamedTuple

from tfdist_ext.checkpoint.format.saved_settings import DIGEST
from tfdist_ext.scripts.files import call_sites
from tfdist_ext.scripts.model_choice import BOUND

_MAX_TEXT = 60
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
# The last line and column of a call.
_End = tuple[int | None, int | None]


class _Call(NamedTuple):
    subject: str
    targets: frozenset[str]
    conditions: frozenset[str]
    bounds: frozenset[str]


def describe(num_outer: int) -> dict[str, str]:
    """Returns texts by subject, for `saved_settings.changes`. Calls that are not running have an empty text.

    Args:
        num_outer: The number of outermost frames that are not part of the script.
    """
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())][::-1][num_outer:]
    is_own = [bool(call_sites.line_in([(frame, 0)])) for frame in frames]
    found: dict[str, str] = {}
    for index, frame in enumerate(frames):
        if not is_own[index]:
            continue
        code, values = frame.f_code, frame.f_locals
        calls = _calls("".join(linecache.getlines(code.co_filename)))
        found = dict.fromkeys((one.subject for one in calls.values()), "") | found
        texts = {}
        if call := calls.get(_end(frame)):
            found[call.subject] = DIGEST
            texts = {name: _text(values[name]) for name in call.targets if name in values}
            texts |= {name: _counter(values.get(name)) for name in call.conditions - call.targets}
        if index and not is_own[index - 1]:  # A library runs the loop, as in a hyperparameter search.
            texts |= {name: _counter(values.get(name)) for name in code.co_varnames[: code.co_argcount]}
        for name in call.bounds if call else ():
            if bound := _counter(values.get(name)):
                found[f"{BOUND} `{name}`"] = bound
        where = "" if code.co_name.startswith("<") else f" of `{code.co_name}`"
        for name, text in texts.items():
            if text:
                found[f"the loop variable `{name}`{where}"] = text
    return found


def _end(frame: FrameType) -> _End:
    _, line, _, column = next(itertools.islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
    return line, column


@functools.lru_cache(maxsize=32)
def _calls(source: str) -> Mapping[_End, _Call]:
    try:
        tree = ast.parse(source)
    except (SyntaxError, ValueError):  # The file has changed since it was imported.
        return {}
    counts: collections.Counter[str] = collections.Counter()
    found = {}
    bounds: dict[ast.AST, frozenset[str]] = collections.defaultdict(frozenset)
    for loop in ast.walk(tree):
        # A loop that only counts, such as `for _ in range(remaining)`, starts at 0 whatever it has skipped.
        if isinstance(loop, ast.For) and not any(_names(loop.target) & _names(one) for one in loop.body):
            for inner in ast.walk(loop):
                bounds[inner] |= _names(loop.iter)
    for node, targets, conditions in _within_loops(tree, frozenset(), frozenset()):
        counts[text := ast.unparse(node)] += 1
        subject = (
            f"its place in the script{DIGEST}{zlib.crc32(text.encode(errors='replace')):x}/{counts[text]}"
        )
        found[node.end_lineno, node.end_col_offset] = _Call(subject, targets, conditions, bounds[node])
    return found


def _within_loops(
    node: ast.AST, targets: frozenset[str], conditions: frozenset[str]
) -> Iterator[tuple[ast.Call, frozenset[str], frozenset[str]]]:
    """Yields each call with the targets of the `for` loops around it, and the names that `while` loops test."""
    if isinstance(node, _FUNCTIONS):
        targets = conditions = frozenset()
    elif isinstance(node, ast.For):
        targets |= _names(node.target)
    elif isinstance(node, _COMPREHENSIONS):
        targets = targets.union(*(_names(one.target) for one in node.generators))
    elif isinstance(node, ast.While):
        conditions |= _names(node.test)
    elif isinstance(node, ast.Call):
        yield node, targets, conditions
    for child in ast.iter_child_nodes(node):
        yield from _within_loops(child, targets, conditions)


def _names(node: ast.AST) -> frozenset[str]:
    return frozenset(one.id for one in ast.walk(node) if isinstance(one, ast.Name))


def _counter(value: Any) -> str:
    """Returns the text of an integer, or of the number of an Optuna trial."""
    if type(value).__module__.startswith("optuna.trial"):
        value = value.number
    return str(int(value)) if isinstance(value, numbers.Integral) else ""


def _text(value: Any, depth: int = 3) -> str:
    """Returns a text that is the same in every run, or an empty one. Other values show in the model or its data."""
    if isinstance(value, dict | list | tuple) and depth:
        items = itertools.islice(value.items() if isinstance(value, dict) else value, 100)
        text = f"({', '.join(_text(item, depth - 1) or '...' for item in items)})"
    else:
        text = str(value) if value is None or isinstance(value, numbers.Real | str) else ""
    return text if len(text) <= _MAX_TEXT else f"{DIGEST}{zlib.crc32(text.encode(errors='replace')):x}"
