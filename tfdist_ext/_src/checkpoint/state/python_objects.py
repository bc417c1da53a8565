"""Finds the random generators and the other changing state of a `PyDataset` or a callback."""

from __future__ import annotations

import collections
import dis
import functools
import numbers
import random
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.step.inputs import fingerprints

_MAX_DEPTH, _NUM_SAMPLED_ITEMS, _NUM_SAMPLED_NUMBERS = 4, 16, 1021
_LIBRARIES = sys.stdlib_module_names | {"absl", "keras", "numpy", "pandas", "tensorflow", "tfdist_ext"}


def is_generator(value: object) -> bool:
    """Returns whether a value is a random generator of Python or NumPy that has a state."""
    return isinstance(value, np.random.Generator | np.random.RandomState) or type(value) is random.Random


def is_table(value: object) -> bool:
    """Returns whether a value is a `DataFrame` or a `Series` of pandas, which need not be installed."""
    return type(value).__name__ in ("DataFrame", "Series") and type(value).__module__.startswith("pandas")


def reshuffles(data: object) -> bool:
    """Returns whether reading a dataset changes the order of its next pass."""

    # A cache keeps the order of the pass that filled it.
    def inputs(node: tf.data.Dataset) -> list[tf.data.Dataset]:
        return [] if compat.dataset_type_name(node) == "CacheDataset" else compat.dataset_inputs(node)

    return isinstance(data, tf.data.Dataset) and any(
        map(compat.differs_by_pass, compat.dataset_nodes(data, inputs))
    )


def torch_generator() -> Any:
    """Returns the generator with which PyTorch shuffles a `DataLoader`, or None if the program does not use it."""
    return getattr(sys.modules.get("torch"), "default_generator", None)


def loader_generators(data: object) -> dict[str, Any]:
    """Returns the generators that were passed to a PyTorch `DataLoader` and to its samplers."""
    if (default := torch_generator()) is None:
        return {}
    batches = getattr(data, "batch_sampler", None)
    owners = {
        "loader": data,
        "batches": batches,
        "sampler": getattr(data if batches is None else batches, "sampler", None),
    }
    found = {name: getattr(owner, "generator", None) for name, owner in owners.items()}
    return {name: one for name, one in found.items() if type(one) is type(default)}


def global_generators() -> dict[str, Any]:
    """Returns the generators of the process by name. Eager `tf.random` operations take their seeds from one."""
    found = {"python": random, "numpy": np.random, "tensorflow": compat.operation_seeds()}
    # Under `tfdist-ext train`, NumPy generators without a seed take one from a generator that the workers share.
    entropy = vars(np.random.bit_generator).get("randbits")
    if isinstance(entropy, types.BuiltinMethodType) and is_generator(entropy.__self__):
        found["entropy"] = entropy.__self__
    found["torch"] = torch_generator()
    return {name: generator for name, generator in found.items() if generator is not None}


def generator_state(generator: Any) -> Any:
    """Returns the state of a generator as plain data that `==` can compare."""
    if generator is random or isinstance(generator, random.Random):
        return generator.getstate()
    if type(generator) is type(torch_generator()):
        return generator.get_state().numpy().tobytes()
    if isinstance(generator, np.random.Generator):
        return plain_data.dumps(generator.bit_generator.state).decode()
    return plain_data.dumps(generator.get_state(legacy=False)).decode()


def generator_states(generators: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the `generator_state` of each generator."""
    return {name: generator_state(generator) for name, generator in generators.items()}


def set_generator_state(generator: Any, state: Any) -> None:
    """Restores the result of `generator_state`."""
    if generator is random or isinstance(generator, random.Random):
        generator.setstate(state)
    elif type(generator) is type(torch_generator()):
        generator.set_state(sys.modules["torch"].ByteTensor(list(state)))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = plain_data.loads(state)
    else:
        generator.set_state(plain_data.loads(state))


class Contents:
    """A sample of what an object holds, and of the global and enclosed variables that its methods use.

    Attributes:
        generators: The random generators, by a path that is the same in every run of a program.
        has_iterator: Whether it holds an iterator, whose progress cannot be seen.
        fingerprint: A fingerprint of the sampled values, without the generators.
    """

    def __init__(self, owner: object) -> None:
        self.generators: dict[str, Any] = {}
        self.has_iterator = False
        self._seen: dict[int, object] = {}
        self._parts: list[bytes] = []
        for name, value in [("self", owner), *used_by(own_methods(type(owner)))]:
            self._visit(name, value, _MAX_DEPTH)
        self.fingerprint = fingerprints.of_bytes(b"\0".join(self._parts))

    def _visit(self, path: str, value: Any, depth: int) -> None:
        if isinstance(value, numbers.Number | np.generic):
            self._parts.append(f"{path}={value}".encode())
        elif isinstance(value, str | bytes):
            self._parts.append(ascii(value[-64:]).rpartition("/")[2].encode())  # Files may have moved.
        elif id(value) not in self._seen:
            self._seen[id(value)] = value
            if is_generator(value):
                self.generators[path] = value
            elif isinstance(value, Iterator):
                self.has_iterator = True
            elif isinstance(value, np.ndarray) and value.dtype.kind not in "OSU":
                self._parts.append(value.flat[:: 1 + value.size // _NUM_SAMPLED_NUMBERS].tobytes())
            elif depth:
                for name, member in _members(value):
                    self._visit(f"{path}/{name}", member, depth - 1)


def _members(value: Any) -> list[tuple[object, object]]:
    library = str(type(value).__module__).partition(".")[0]
    if isinstance(value, keras.Layer):
        seeds = [variable for variable in value.variables if variable.name == "seed_generator_state"]
        return [(number, seed.numpy()) for number, seed in enumerate(seeds)]
    if isinstance(value, keras.random.SeedGenerator | tf.random.Generator):
        return [("state", value.state.numpy())]
    if is_table(value):
        return [("values", value.iloc[:: 1 + len(value) // _NUM_SAMPLED_ITEMS].to_numpy())]
    if isinstance(value, np.ndarray):
        return list(enumerate(value.flat[:: 1 + value.size // _NUM_SAMPLED_ITEMS]))
    if isinstance(value, dict | list | tuple | collections.deque):
        items = list(value.values() if isinstance(value, dict) else value)
        return [("length", len(items)), *enumerate(items[:: 1 + len(items) // _NUM_SAMPLED_ITEMS])]
    if isinstance(value, set):
        return [("length", len(value))]
    is_searched = library not in _LIBRARIES or isinstance(value, types.SimpleNamespace)
    return (
        sorted(vars(value).items())
        if is_searched and type(value).__dictoffset__ and not isinstance(value, type)
        else []
    )


def is_own(definition: type | types.FunctionType) -> bool:
    """Returns whether a class or a function does not come from a library."""
    return not is_library(str(definition.__module__))


def is_library(module: str) -> bool:
    """Returns whether a module belongs to Python, or to one of the libraries that this package builds on."""
    return module.partition(".")[0] in _LIBRARIES


def own_methods(kind: type) -> list[types.FunctionType]:
    """Returns the methods of a class that do not come from a library."""
    own = filter(is_own, kind.__mro__)
    return [
        member for base in own for member in vars(base).values() if isinstance(member, types.FunctionType)
    ]


def used_by(functions: Iterable[types.FunctionType]) -> Iterator[tuple[str, object]]:
    """Yields the global and enclosed variables of functions, and of those that they call in their modules."""
    pending, seen = list(functions), set()
    for function in pending:
        if function not in seen:
            seen.add(function)
            for name, value in variables_of(function).items():
                if isinstance(value, types.FunctionType) and value.__module__ == function.__module__:
                    pending.append(value)
                yield f"{function.__name__}/{name}", value


@functools.lru_cache(maxsize=1024)
def _global_names(code: types.CodeType) -> tuple[str, ...]:
    names = [one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL"]
    nested = [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]
    return (*names, *(name for inner in nested for name in _global_names(inner)))


def variables_of(function: types.FunctionType) -> Mapping[str, object]:
    """Returns the global and enclosed variables that a function uses."""
    names = _global_names(function.__code__)
    found = {name: function.__globals__[name] for name in names if name in function.__globals__}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            found[name] = cell.cell_contents
        except ValueError:  # It has not been assigned yet.
            continue
    return found
