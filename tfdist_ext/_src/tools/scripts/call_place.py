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
import os
import sys
import traceback
import zlib
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any, NamedTuple

from tfdist_ext._src.checkpoint.format.saved_settings import DIGEST
from tfdist_ext._src.tools.scripts.files import call_sites
from tfdist_ext._src.tools.scripts.model_choice import BOUND, TRIAL, UNKNOWN

_MAX_TEXT = 60
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
_COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)
_ARITHMETIC = ast.Name, ast.Constant, ast.BinOp, ast.UnaryOp, ast.Attribute, ast.Subscript
_PURE_FUNCTIONS = "int", "len", "max", "min"
# The last line and column of a call.
_End = tuple[int | None, int | None]


class _Call(NamedTuple):
    subject: str
    targets: frozenset[str]
    conditions: frozenset[str]
    bounds: tuple[ast.expr, ...]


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
            for name in code.co_varnames[: code.co_argcount]:
                if _is_trial(values.get(name)):
                    found[TRIAL] = _text(sorted(values[name].params.items()))
        for bound in call.bounds if call else ():
            found[f"{BOUND} `{ast.unparse(bound)}`"] = _evaluate(bound, frame)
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
    bounds: dict[ast.AST, tuple[ast.expr, ...]] = collections.defaultdict(tuple)
    for loop in ast.walk(tree):
        if stops := tuple(_stops(loop)):
            for inner in ast.walk(loop):
                bounds[inner] += stops
    for node, targets, conditions in _within_loops(tree, frozenset(), frozenset()):
        counts[text := ast.unparse(node)] += 1
        subject = (
            f"its place in the script{DIGEST}{zlib.crc32(text.encode(errors='replace')):x}/{counts[text]}"
        )
        found[node.end_lineno, node.end_col_offset] = _Call(subject, targets, conditions, bounds[node])
    return found


def _stops(loop: ast.AST) -> Iterator[ast.expr]:
    """Yields the ends of a loop's ranges. A loop such as `range(remaining)` starts at 0 whatever it has skipped."""
    parts = (
        loop.generators if isinstance(loop, _COMPREHENSIONS) else [loop] if isinstance(loop, ast.For) else []
    )
    for part in parts:
        for node in ast.walk(part.iter):
            if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("range") and node.args:
                yield node.args[:2][-1]


def _evaluate(bound: ast.expr, frame: FrameType) -> str:
    """Returns the value of an expression, or `UNKNOWN` if computing it again may have side effects."""
    for node in ast.walk(bound):
        is_pure = isinstance(node, ast.Call) and ast.unparse(node.func) in _PURE_FUNCTIONS
        if isinstance(node, ast.expr) and not is_pure and not isinstance(node, _ARITHMETIC):
            return UNKNOWN
    # A comprehension gets its range from the frame around it.
    outer = frame.f_back if frame.f_back and frame.f_code.co_name.endswith("comp>") else frame
    try:
        values = {**frame.f_globals, **outer.f_locals, **frame.f_locals}
        return _counter(eval(compile(ast.Expression(bound), "<loop bound>", "eval"), values)) or UNKNOWN
    except (NameError, AttributeError, LookupError, TypeError, ValueError, ArithmeticError):
        return UNKNOWN  # The loop has changed what the expression uses.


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


def _is_trial(value: Any) -> bool:
    return type(value).__module__.startswith("optuna.trial")


def _counter(value: Any) -> str:
    """Returns the text of an integer, or of the number of an Optuna trial."""
    if _is_trial(value):
        value = value.number
    return str(int(value)) if isinstance(value, numbers.Integral) else ""


def _text(value: Any, depth: int = 3) -> str:
    """Returns a text that is the same in every run, or an empty one. Other values show in the model or its data."""
    if isinstance(value, dict | list | tuple) and depth:
        items = itertools.islice(value.items() if isinstance(value, dict) else value, 100)
        text = f"({', '.join(_text(item, depth - 1) or '...' for item in items)})"
    elif isinstance(value, os.PathLike):
        text = os.path.basename(value)
    else:
        text = str(value) if value is None or isinstance(value, numbers.Real | str) else ""
    return text if len(text) <= _MAX_TEXT else f"{DIGEST}{zlib.crc32(text.encode(errors='replace')):x}"
