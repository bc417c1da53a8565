"""Reads a script, and runs it as `python script.py` or `python -m module` does."""

from __future__ import annotations

import ast
import builtins
import dataclasses
import importlib.machinery
import importlib.util
import os
import sys
import types
from collections.abc import Collection, Sequence

from tfdist_ext._src.base import process_exit

# TPUStrategy is absent: scripts usually try it and fall back to the strategy in scope.
_OF_ONE_PROCESS = {"CentralStorageStrategy", "MirroredStrategy", "OneDeviceStrategy"}
_OF_A_CLUSTER = {"MultiWorkerMirroredStrategy", "ParameterServerStrategy", "strategy_from_environment"}


@dataclasses.dataclass(frozen=True)
class Script:
    """A compiled script.

    Attributes:
        path: The path as the user wrote it.
        code: Its code.
        strategies: The names of the strategies that it may create.
        tree: Its syntax tree.
        module: Its name, if it runs as with `python -m`.
    """

    path: str
    code: types.CodeType
    strategies: frozenset[str]
    tree: ast.Module
    module: str | None = None

    @classmethod
    def read(cls, path: str, module: str | None = None) -> Script:
        """Compiles a file; raises `OSError` or `SyntaxError` as Python would."""
        absolute = os.path.join(os.getcwd(), path)
        with open(absolute, "rb") as file:
            tree = ast.parse(file.read(), absolute)
        return cls(
            path, compile(tree, absolute, "exec", dont_inherit=True), _strategies_in(tree), tree, module
        )

    @property
    def is_for_one_process(self) -> bool:
        """Whether the script creates a strategy that cannot use further processes, and no other."""
        return bool(self.strategies) and self.strategies <= _OF_ONE_PROCESS

    def may_use_cluster_after(self, lines: Collection[int]) -> bool:
        """Returns whether the script can still refer to a strategy for a cluster, given the lines of its stack."""
        nodes, names, count = list(ast.walk(self.tree)), set(_OF_A_CLUSTER), 0

        def refers(node: ast.AST, *, by_call: bool = False) -> bool:
            parts = (
                [part.func for part in ast.walk(node) if isinstance(part, ast.Call)]
                if by_call
                else ast.walk(node)
            )
            return not names.isdisjoint(map(_name_of, parts))

        # Adds the functions that create such a strategy, and the variables that hold it.
        while count < len(names):
            count = len(names)
            for node in nodes:
                if isinstance(node, ast.alias) and node.asname and node.name in names:
                    names.add(node.asname)
                elif isinstance(node, (ast.FunctionDef, ast.ClassDef)) and refers(node):
                    names.add(node.name)
                elif isinstance(node, ast.Assign) and refers(node.value, by_call=True):
                    names.update(
                        filter(None, (_name_of(part) for one in node.targets for part in ast.walk(one)))
                    )

        def is_ahead(node: ast.AST, line: int) -> bool:
            if not isinstance(node, (ast.stmt, ast.expr)):
                return any(is_ahead(child, line) for child in ast.iter_child_nodes(node))
            is_running = node.lineno <= line <= (node.end_lineno or 0)
            if not is_running or isinstance(node, (ast.For, ast.While, ast.ListComp, ast.DictComp)):
                is_definition = isinstance(node, (ast.FunctionDef, ast.ClassDef))
                return (node.end_lineno or 0) >= line and not is_definition and refers(node)
            return any(is_ahead(child, line) for child in ast.iter_child_nodes(node))

        def scope_of(line: int) -> ast.AST:
            functions = (node for node in reversed(nodes) if isinstance(node, ast.FunctionDef))
            return next((one for one in functions if one.lineno <= line <= (one.end_lineno or 0)), self.tree)

        return any(is_ahead(scope_of(line), line) for line in lines)

    def run(self, arguments: Sequence[str]) -> None:
        """Runs the script as `__main__`. If an exception ends the process, its traceback starts in the script."""
        file = self.code.co_filename
        main = types.ModuleType("__main__")
        loader = importlib.machinery.SourceFileLoader("__main__", file)
        vars(main).update(__file__=file, __cached__=None, __loader__=loader, __builtins__=builtins)
        sys.modules["__main__"], sys.argv[:] = main, [self.path, *arguments]
        if not sys.flags.safe_path:
            sys.path[0] = os.getcwd() if self.module else os.path.dirname(os.path.realpath(file))
        try:
            if self.module is not None:
                is_package = os.path.basename(file) == "__main__.py" and not self.module.endswith("__main__")
                main.__spec__ = importlib.util.spec_from_file_location(
                    self.module + ".__main__" * is_package, file
                )
                assert main.__spec__ is not None
                main.__package__ = main.__spec__.parent
                if main.__package__:
                    importlib.import_module(main.__package__)
            exec(self.code, vars(main))
        except BaseException as error:
            assert error.__traceback__ is not None
            raised, own = error, error.__traceback__.tb_next
            if not isinstance(error, SystemExit):
                process_exit.translate_errors(lambda one: one.with_traceback(own) if one is raised else one)
            raise


def _name_of(node: ast.AST) -> str | None:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else None


def _strategies_in(tree: ast.AST) -> frozenset[str]:
    nodes = list(ast.walk(tree))
    aliases = {node.asname: node.name for node in nodes if isinstance(node, ast.alias)}
    called = set()
    for node in nodes:
        match node:
            case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)):
                called.add(aliases.get(name, name))
    return frozenset(called & (_OF_ONE_PROCESS | _OF_A_CLUSTER))
