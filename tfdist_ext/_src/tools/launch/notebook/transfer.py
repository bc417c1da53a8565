"""Pickles a call for the tasks of `notebook_launcher`, and its result for the caller.

This is the only module that unpickles. It reads files only in a private directory that the caller has created.

The *definitions* of a call are the classes and functions in it. A result refers to them by index, because cloudpickle
would otherwise replace the methods of the notebook's classes with copies that no longer see the notebook's globals.

The *objects* of a call are all that it pickled. The pickler's and the unpickler's memo give each one the same index,
through which the leader's changes to its copies reach the caller's originals.
"""

from __future__ import annotations

import contextlib
import dataclasses
import dis
import importlib
import inspect
import io
import linecache
import os
import pathlib
import pickle  # noqa: TID251
import sys
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO

import cloudpickle  # type: ignore[import-untyped]

from tfdist_ext._src.base.errors import TaskFailedError, TfdistError
from tfdist_ext._src.tools.launch.notebook import changes

_CALL, _RESULT, _CHANGED = "call.pickle", "result.pickle", "changes.pickle"
_RETURN_DATA = "Return plain data instead, such as `history.history` or `model.get_weights()`."


@dataclasses.dataclass(frozen=True)
class Call:
    """A function and its arguments, in the caller or in a task, with its definitions and its objects by index."""

    function: Callable[..., Any]
    args: Sequence[Any]
    definitions: list[Any]
    objects: Mapping[int, Any]


def write_call(
    directory: pathlib.Path, function: Callable[..., Any], args: Sequence[Any], has_ps: bool
) -> Call:
    """Writes a call with the source of its cells and Keras' settings.

    Raises:
        TypeError: The call includes an object that cannot be sent.
    """
    keras_objects = _keras_objects()
    settings = (
        [one for one in keras_objects.settings() if not _error_of(one, _CallPickler, has_ps)]
        if keras_objects
        else []
    )
    with (directory / _CALL).open("wb") as file:
        pickler = _CallPickler(file, has_ps)
        try:
            for part in (len(settings), *settings, (function, args)):
                pickler.dump(part)
        except (OSError, MemoryError):
            raise
        except Exception as error:
            raise TypeError(_explain(error, args, pickler.definitions, has_ps)) from None
        definitions = list(pickler.definitions)
        pickler.dump((definitions, pickler.sources))
    return Call(function, args, definitions, dict(pickler.memo.copy().values()))


def read_call(directory: pathlib.Path) -> Call:
    """Installs the caller's sources and settings, and returns the call."""
    with (directory / _CALL).open("rb") as file:
        unpickler = pickle.Unpickler(file)
        settings = []
        # A layer is rebuilt with the settings and the custom objects of the moment.
        for _ in range(unpickler.load()):
            settings.append(unpickler.load())
            settings[-1]()
        function, args = unpickler.load()
        definitions, sources = unpickler.load()
    for name, lines in sources.items():
        # An entry without a modification time is never invalidated.
        linecache.cache[name] = (sum(map(len, lines)), None, lines, name)
    for (
        apply
    ) in settings:  # Rebuilding objects uses random numbers, and imported modules may change settings.
        apply()
    return Call(function, args, definitions, unpickler.memo.copy())


def run_call(directory: pathlib.Path, is_leader: bool) -> None:
    """Calls the function. The leader writes its result, and its changes to the caller's objects and variables.

    Raises:
        TypeError: The result or a change cannot be sent.
    """
    call = read_call(directory)
    if not is_leader:
        write_result(None, call.function(*call.args), call.definitions)
        return
    inputs = ((name, value) for name, _, value in _inputs(call.args, call.definitions))
    snapshot = changes.Snapshot([("function", call.function), *inputs])
    variables = _variables(call.definitions)
    write_result(directory, call.function(*call.args), call.definitions)
    indices = {id(value): index for index, value in call.objects.items()}
    changed = {}
    for name, value in snapshot.changed():
        if id(value) not in indices:
            raise TypeError(
                f"The function has changed a part of `{name}` that was rebuilt when it was unpickled, so the change "
                f"cannot reach the caller. Create `{name}` inside the function, and return it."
            )
        changed[indices[id(value)]] = _sendable(changes.contents(value), indices)
    assigned = {
        key: value
        for key, value in _variables(call.definitions).items()
        if key not in variables or value is not variables[key]
    }
    with (directory / _CHANGED).open("wb") as file:
        _ChangePickler(file, indices).dump((changed, _sendable(assigned, indices)))


def write_result(directory: pathlib.Path | None, result: object, definitions: list[Any]) -> None:
    """Writes the leader's result. Other tasks pass no directory; they only take part in reading sharded variables.

    Raises:
        TypeError: The leader's result cannot be pickled.
    """
    with open(directory / _RESULT if directory else os.devnull, "wb") as file:
        pickler = _ResultPickler(file, definitions)
        try:
            pickler.dump(result)
        except (OSError, MemoryError, TfdistError):
            raise
        except Exception as error:
            if directory:
                raise TypeError(
                    f"The function's result, of type `{type(result).__name__}`, cannot be sent to the caller: "
                    f"{str(error).rstrip('.')}. {_RETURN_DATA}"
                ) from None


def apply_changes(directory: pathlib.Path, call: Call) -> None:
    """Repeats the leader's changes on the caller's objects and variables."""
    if not (directory / _CHANGED).exists():
        return
    changed, assigned = _load(directory / _CHANGED, call.objects)
    for index, contents in changed.items():
        changes.assign(call.objects[index], contents)
    for (index, name), value in assigned.items():
        definition = call.definitions[index]
        if isinstance(definition, type):
            setattr(definition, name, value)
        elif name in (enclosed := definition.__code__.co_freevars):
            definition.__closure__[enclosed.index(name)].cell_contents = value
        else:
            definition.__globals__[name] = value


def read_result(directory: pathlib.Path, definitions: list[Any]) -> Any:
    """Returns the leader's result, or None if it exited without one.

    Raises:
        TaskFailedError: The result cannot be rebuilt in this process.
    """
    return _load(directory / _RESULT, definitions) if (directory / _RESULT).exists() else None


def _load(path: pathlib.Path, known: Sequence[Any] | Mapping[int, Any]) -> Any:
    class Unpickler(pickle.Unpickler):
        def persistent_load(self, index: int) -> Any:
            return known[index]

    with path.open("rb") as file:
        try:
            return Unpickler(file).load()
        except Exception as error:
            raise TaskFailedError(
                f"The function finished, but its result cannot be loaded; see the error above. {_RETURN_DATA}"
            ) from error


def _keras_objects() -> types.ModuleType | None:
    """Returns the rules for TensorFlow and Keras objects, unless this process cannot have any."""
    if "tensorflow" not in sys.modules:
        return None
    from tfdist_ext._src.tools.launch.notebook import keras_objects

    return keras_objects


def _code_in_file(
    file: str, create: Callable[..., types.CodeType], arguments: tuple[Any, ...]
) -> types.CodeType:
    """Rebuilds a code object with its file name, which recent versions of cloudpickle drop."""
    return create(*arguments).replace(co_filename=file)


class _UnsendableError(Exception):
    """An object that must be created in the tasks. The message includes the remedy."""


class _Pickler(cloudpickle.Pickler):
    def __init__(self, file: BinaryIO):
        super().__init__(file)
        self._rules = _keras_objects()

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.CodeType):
            return _code_in_file, (value.co_filename, *self.dispatch_table[types.CodeType](value))
        # cloudpickle does not recognize lazy modules, such as that of `from tensorflow import keras`.
        if isinstance(value, types.ModuleType) and type(value) is not types.ModuleType:
            return importlib.import_module, (value.__name__,)
        return (self._rules and self._rules.reduce_function(value)) or super().reducer_override(value)


class _CallPickler(_Pickler):
    def __init__(self, file: BinaryIO, has_ps: bool):
        super().__init__(file)
        self._has_ps = has_ps
        self.definitions: list[Any] = []
        self.sources: dict[str, list[str]] = {}

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, types.CodeType):
            self.sources[value.co_filename] = linecache.getlines(value.co_filename)
        elif isinstance(value, type | types.FunctionType):
            self.definitions.append(value)
        elif self._rules and (problem := self._rules.problem_with_input(value, self._has_ps)):
            raise _UnsendableError(problem)
        return super().reducer_override(value)


class _DataPickler(_CallPickler):
    """Skips definitions, so that an error is attributed to the variable that holds the object."""

    def persistent_id(self, value: Any) -> int | None:
        return 0 if isinstance(value, type | types.FunctionType) else None


class _ResultPickler(_Pickler):
    def __init__(self, file: BinaryIO, definitions: list[Any]):
        super().__init__(file)
        self._indices = {id(one): index for index, one in enumerate(definitions)}

    def persistent_id(self, value: Any) -> int | None:
        return self._indices.get(id(value))

    def reducer_override(self, value: Any) -> Any:
        reduced = self._rules and self._rules.reduce_result(value)
        return reduced or super().reducer_override(value)


class _ChangePickler(_Pickler):
    def __init__(self, file: BinaryIO, indices: Mapping[int, int]):
        super().__init__(file)
        self._indices = indices

    def persistent_id(self, value: Any) -> int | None:
        return self._indices.get(id(value))

    def reducer_override(self, value: Any) -> Any:
        # Reading a distributed variable can wait for the other workers, which do not send their changes.
        if self._rules and self._rules.problem_with_input(value, has_ps=False):
            return changes.Unavailable, (type(value).__name__,)
        return super().reducer_override(value)


def _sendable(contents: Any, indices: Mapping[int, int]) -> Any:
    """Returns a list or a dictionary with placeholders for the items that cannot be pickled, such as open files."""

    def can_send(value: object) -> bool:
        try:
            _ChangePickler(io.BytesIO(), indices).dump(value)
        except Exception:
            return False
        return True

    def item(value: object) -> object:
        return value if can_send(value) else changes.Unavailable(type(value).__name__)

    if not isinstance(contents, dict | list) or can_send(contents):
        return contents
    return (
        list(map(item, contents)) if isinstance(contents, list) else {k: item(v) for k, v in contents.items()}
    )


def _error_of(value: object, pickler: type[_CallPickler], has_ps: bool) -> Exception | None:
    with open(os.devnull, "wb") as nowhere:
        try:
            pickler(nowhere, has_ps).dump(value)
        except Exception as error:
            return error
    return None


def _explain(error: Exception, args: Sequence[Any], definitions: list[Any], has_ps: bool) -> str:
    subject = "the function"
    for name, user, value in _inputs(args, definitions):
        if own := _error_of(value, _DataPickler, has_ps):
            subject, error = f"`{name}`, which `{user}` uses," if user else f"`{name}`", own
            break
    remedy = "" if isinstance(error, _UnsendableError) else " Create it inside the function."
    return f"Cannot send {subject} to the tasks: {str(error).rstrip('.')}.{remedy}"


def _inputs(args: Sequence[Any], definitions: list[Any]) -> Iterator[tuple[str, str | None, object]]:
    """Yields the arguments and the variables that copied definitions use: the name, that definition and the value."""
    yield from ((f"args[{index}]", None, value) for index, value in enumerate(args))
    for (index, name), value in _variables(definitions).items():
        yield name, definitions[index].__name__, value
    for one in filter(_is_copied, definitions):
        if not isinstance(one, type):
            for name, parameter in inspect.signature(one, follow_wrapped=False).parameters.items():
                yield name, one.__name__, parameter.default


def _is_copied(definition: Any) -> bool:
    """Returns False for a definition that the tasks import."""
    return definition.__module__ == "__main__" or "<" in definition.__qualname__


def _variables(definitions: list[Any]) -> dict[tuple[int, str], object]:
    """Returns the global, enclosed and class variables of copied definitions, by definition's index and name."""
    found: dict[tuple[int, str], object] = {}
    for index, one in enumerate(definitions):
        if not _is_copied(one):
            continue
        if isinstance(one, type):
            used = {name: value for name, value in vars(one).items() if not name.startswith("_")}
        else:
            used = {
                name: one.__globals__[name] for name in _global_names(one.__code__) if name in one.__globals__
            }
            for name, cell in zip(one.__code__.co_freevars, one.__closure__ or (), strict=True):
                with contextlib.suppress(ValueError):  # The variable is not assigned yet.
                    used[name] = cell.cell_contents
        found |= {(index, name): value for name, value in used.items()}
    return found


def _global_names(code: types.CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname.endswith("_GLOBAL"))
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _global_names(constant)
