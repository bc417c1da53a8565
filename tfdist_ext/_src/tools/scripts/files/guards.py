"""Tells from a script's source whether a test for a file can guard the code that creates it."""

from __future__ import annotations

import ast
import functools
import linecache


def may_guard(file: str, line: int) -> bool:
    """Returns False for a search for an unused name, an assertion, and a test before a clean-up."""
    return line not in _other_tests(file)


@functools.cache
def _other_tests(file: str) -> frozenset[int]:
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):
        return frozenset()
    tests = [
        node.test
        for node in ast.walk(tree)
        if isinstance(node, (ast.While, ast.Assert)) or (isinstance(node, ast.If) and not _is_guard(node))
    ]
    return frozenset(line for test in tests for line in range(test.lineno, (test.end_lineno or 0) + 1))


def _is_guard(node: ast.If) -> bool:
    if any(isinstance(part, (ast.Not, ast.Compare)) for part in ast.walk(node.test)):
        is_search = isinstance(node.body[-1], ast.Break)
        return not (
            is_search or (isinstance(node.body[0], ast.Return) and "(" not in ast.unparse(node.body[0]))
        )
    # A helper with a name such as `is_missing` may negate the test.
    names = {vars(part).get("attr") or vars(part).get("id") for part in ast.walk(node.test)}
    if names.isdisjoint({"exists", "lexists", "isdir", "isfile", "is_dir", "is_file"}):
        return True
    return bool(node.orelse) or any(isinstance(part, (ast.Return, ast.Continue)) for part in ast.walk(node))
