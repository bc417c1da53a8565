"""Reads a script, and runs it as `python script.py` does."""

from __future__ import annotations

import ast
import builtins
import dataclasses
import importlib.machinery
import os
import sys
import types
from collections.abc import Sequence

from tfdist_ext import process_exit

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
    """

    path: str
    code: types.CodeType
    strategies: frozenset[str]

    @classmethod
    def read(cls, path: str) -> Script:
        """Compiles a file; raises `OSError` or `SyntaxError` as Python would."""
        absolute = os.path.join(os.getcwd(), path)
        with open(absolute, "rb") as file:
            tree = ast.parse(file.read(), absolute)
        return cls(path, compile(tree, absolute, "exec", dont_inherit=True), _strategies_in(tree))

    @property
    def is_for_one_process(self) -> bool:
        """Whether the script creates a strategy that cannot use further processes, and no other."""
        return bool(self.strategies) and self.strategies <= _OF_ONE_PROCESS

    def run(self, arguments: Sequence[str]) -> None:
        """Runs the script as `__main__`. If an exception ends the process, its traceback starts in the script."""
        file = self.code.co_filename
        main = types.ModuleType("__main__")
        loader = importlib.machinery.SourceFileLoader("__main__", file)
        vars(main).update(__file__=file, __cached__=None, __loader__=loader, __builtins__=builtins)
        sys.modules["__main__"], sys.argv[:] = main, [self.path, *arguments]
        if not sys.flags.safe_path:
            sys.path[0] = os.path.dirname(os.path.realpath(file))
        try:
            exec(self.code, vars(main))
        except BaseException as error:
            assert error.__traceback__ is not None
            raised, own = error, error.__traceback__.tb_next
            if not isinstance(error, SystemExit):
                process_exit.translate_errors(lambda one: one.with_traceback(own) if one is raised else one)
            raise


def _strategies_in(tree: ast.AST) -> frozenset[str]:
    nodes = list(ast.walk(tree))
    aliases = {node.asname: node.name for node in nodes if isinstance(node, ast.alias)}
    called = set()
    for node in nodes:
        match node:
            case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)):
                called.add(aliases.get(name, name))
    return frozenset(called & (_OF_ONE_PROCESS | _OF_A_CLUSTER))
