"""Reads from the user's source whether a line multiplies or divides by the number of replicas, under any name.

Python computes with that number before TensorFlow sees it, so a graph has only a constant.
"""

from __future__ import annotations

import ast
import collections
import functools
import linecache
import math
import re
from collections.abc import Sequence

from tfdist_ext._src.step.analysis.source_lines import Line

NAMES_REPLICAS = re.compile(r"replicas|n(um)?_(workers|devices|gpus)|world_size", re.IGNORECASE)
# Users often derive these from the number of replicas, but they mean the same on one device.
_NAMES_OTHER_COUNT = re.compile(r"batch|steps|accum", re.IGNORECASE)
_CONVERSIONS = ("array", "cast", "constant", "convert_to_tensor", "float", "float32", "float64", "int")
_MAX_DEPTH = 6
_SIGNS = {ast.Mult: 1, ast.Div: -1, ast.FloorDiv: -1}
_FUNCTION_SIGNS = {"multiply": 1, "scalar_mul": 1, "divide": -1, "divide_no_nan": -1, "truediv": -1}


def exponents_at(line: Line | None) -> set[int]:
    """Returns the power of the number of replicas in each product of a line, as far as the file shows it."""
    if line is None:
        return set()
    source = _parse("".join(linecache.getlines(line.filename)))
    return {
        sum(sign * source.exponent(one) for sign, one in factors) for factors in source.products(line.number)
    }


def is_explained(line: Line | None, number: float) -> bool:
    """Returns whether a line multiplies or divides by a literal or a count of steps that explains a constant."""
    if line is None:
        return False
    source = _parse("".join(linecache.getlines(line.filename)))
    factors = (one for product in source.products(line.number) for _, one in product)
    return any(source.may_be(one, number) for one in factors)


class _Source:
    """The expressions that a file assigns or passes to each name. Attributes and functions count as global names."""

    def __init__(self, tree: ast.AST):
        self._tree = tree
        self._products: dict[int, list[list[tuple[int, ast.AST]]]] = {}
        self._values: dict[tuple[ast.AST, str], list[ast.expr]] = collections.defaultdict(list)
        # The functions that enclose each node, from the innermost one, followed by the module.
        self._scopes: dict[ast.AST, tuple[ast.AST, ...]] = {tree: (tree,)}
        nodes, functions = list(ast.walk(tree)), {}
        for node in nodes:
            inner = (node,) if isinstance(node, ast.FunctionDef) else ()
            self._scopes |= dict.fromkeys(ast.iter_child_nodes(node), inner + self._scopes[node])
            if isinstance(node, ast.FunctionDef):
                functions[node.name] = node
                self._values[tree, node.name] += [
                    x.value for x in node.body if isinstance(x, ast.Return) and x.value
                ]
        for node in nodes:
            if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value is not None:
                for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    self._assign(target, node.value, self._scopes[node][0])
            elif isinstance(node, ast.ClassDef):
                for one in node.body:
                    if isinstance(one, ast.FunctionDef) and one.name == "__init__":
                        functions[node.name] = one
        for node in nodes:
            if isinstance(node, ast.Call) and (function := functions.get(_name(node))):
                names = [one.arg for one in function.args.args if one.arg != "self"]
                keywords = ((one.arg, one.value) for one in node.keywords if one.arg)
                for name, value in (*zip(names, node.args, strict=False), *keywords):
                    self._values[function, name].append(value)

    def _assign(self, target: ast.expr, value: ast.expr, scope: ast.AST) -> None:
        if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            for one, part in zip(target.elts, value.elts, strict=False):
                self._assign(one, part, scope)
        elif name := _name(target):
            self._values[scope if isinstance(target, ast.Name) else self._tree, name].append(value)

    def _definitions(self, node: ast.AST) -> list[ast.expr]:
        scopes = self._scopes[node] if isinstance(node, ast.Name) else (self._tree,)
        return next(filter(None, (self._values.get((scope, _name(node))) for scope in scopes)), [])

    def products(self, number: int) -> list[list[tuple[int, ast.AST]]]:
        """Returns the factors of each outermost product that covers a line, each with its exponent."""
        pending = [] if number in self._products else [self._tree]
        found = self._products.setdefault(number, [])
        while pending:
            node = pending.pop()
            if not isinstance(node, (ast.stmt, ast.expr)) or node.lineno <= number <= (node.end_lineno or 0):
                if len(factors := _factors(node)) > 1:
                    found.append(factors)
                pending += [child for _, one in factors for child in ast.iter_child_nodes(one)]
        return found

    def exponent(self, node: ast.AST, seen: frozenset[ast.AST] = frozenset()) -> int:
        """Returns the power of the number of replicas in an expression, or 0 if its definitions disagree."""
        if len(factors := _factors(node)) > 1 or factors[0][1] is not node:
            return sum(sign * self.exponent(one, seen) for sign, one in factors)
        name = _name(node)
        if NAMES_REPLICAS.search(name) and not _NAMES_OTHER_COUNT.search(name):
            return 1
        if node in seen or len(seen) > _MAX_DEPTH or _NAMES_OTHER_COUNT.search(name):
            return 0
        values = (one for one in self._definitions(node) if not isinstance(one, ast.Constant))
        found = {self.exponent(one, seen | {node}) for one in values if one not in seen}
        return found.pop() if len(found) == 1 else 0

    def may_be(self, node: ast.AST, number: float) -> bool:
        """Returns whether a factor is a count of steps, or a literal that equals a number or its inverse."""
        if re.search("steps|accum", _name(node), re.IGNORECASE):
            return True
        values: Sequence[ast.AST] = self._definitions(node)
        return all(
            isinstance(one, ast.Constant)
            and isinstance(one.value, (int, float))
            and any(math.isclose(one.value, x, rel_tol=1e-3) for x in (number, 1 / number))
            for one in values or [node]
        )


@functools.lru_cache(maxsize=16)
def _parse(text: str) -> _Source:
    try:
        return _Source(ast.parse(text))
    except SyntaxError:  # The file has changed since it was imported.
        return _Source(ast.parse(""))


def _name(node: ast.AST) -> str:
    node = node.func if isinstance(node, ast.Call) else node
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def _factors(node: ast.AST) -> list[tuple[int, ast.AST]]:
    if isinstance(node, ast.BinOp) and type(node.op) in _SIGNS:
        left, right, sign = node.left, node.right, _SIGNS[type(node.op)]
    elif isinstance(node, ast.AugAssign) and type(node.op) in _SIGNS:
        left, right, sign = node.target, node.value, _SIGNS[type(node.op)]
    elif isinstance(node, ast.Call) and _name(node) in _FUNCTION_SIGNS and len(node.args) == 2:
        left, right, sign = node.args[0], node.args[1], _FUNCTION_SIGNS[_name(node)]
    elif isinstance(node, ast.Call) and _name(node) in _CONVERSIONS and node.args:
        return _factors(node.args[0])
    else:
        return [(1, node)]
    return [*_factors(left), *((sign * exponent, one) for exponent, one in _factors(right))]
