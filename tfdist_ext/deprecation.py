"""Building blocks for deprecated aliases. The aliases themselves are listed in `tfdist_ext.deprecated`."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
import warnings
from collections.abc import Callable, Mapping
from typing import Any

# Packages whose frames can be on the stack between a warning and the user's statement.
_INTERMEDIATE_PACKAGES = {"tfdist_ext", "importlib", "abc", "typing", "dataclasses"}


def warn(old: str, new: str) -> None:
    """Issues a `DeprecationWarning` that points at the first caller outside this package."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] in _INTERMEDIATE_PACKAGES:
        frame = frame.f_back
    # `stacklevel` cannot be used: it skips some frames of the import system and counts others.
    namespace = frame.f_globals if frame else vars(sys)
    warnings.warn_explicit(
        f"tfdist_ext: `{old}` is deprecated; use `{new}` instead.",
        DeprecationWarning,
        frame.f_code.co_filename if frame else "sys",
        frame.f_lineno if frame else 0,
        module=namespace.get("__name__", "<string>"),
        registry=namespace.setdefault("__warningregistry__", {}),
    )


def accept_keywords(
    function: Callable[..., Any], renamed: Mapping[str, str], *, old_overrides: bool = False
) -> Callable[..., Any]:
    """Wraps a function so that it also accepts the former names of its arguments.

    Args:
        function: The function to wrap.
        renamed: Maps old names to new names.
        old_overrides: Whether the old name takes precedence if both are passed. By default that is a `TypeError`.
    """
    old_names = frozenset(renamed)

    @functools.wraps(function)
    def wrapper(*args: object, **kwargs: object) -> object:
        for old in old_names.intersection(kwargs) if kwargs else ():
            new = renamed[old]
            if new in kwargs and not old_overrides:
                raise TypeError(f"Received both `{new}` and its deprecated alias `{old}`. Pass only `{new}`.")
            warn(f"{old}=", f"{new}=")
            kwargs[new] = kwargs.pop(old)
        return function(*args, **kwargs)

    signature = inspect.signature(function)
    parameters = list(signature.parameters.values())
    if parameters[-1].kind is not inspect.Parameter.VAR_KEYWORD:
        parameters.append(inspect.Parameter("deprecated", inspect.Parameter.VAR_KEYWORD))
    vars(wrapper).update(__signature__=signature.replace(parameters=parameters), deprecated_keywords=renamed)
    return wrapper


def alias_attributes(cls: type[Any], renamed: Mapping[str, str]) -> None:
    """Adds a property for each old name. The constructor of a dataclass accepts the old names too."""
    for old, new in renamed.items():
        setattr(cls, old, _forwarding_property(f"{cls.__name__}.{old}", new))
    if dataclasses.is_dataclass(cls):
        # `dataclasses.replace(record, old=value)` also passes the current value under the new name.
        cls.__init__ = accept_keywords(cls.__init__, renamed, old_overrides=True)  # type: ignore[method-assign]


def _forwarding_property(old: str, new: str) -> property:
    def read(self: object) -> object:
        warn(old, new)
        return getattr(self, new)

    def write(self: object, value: object) -> None:
        warn(old, new)
        setattr(self, new, value)

    return property(read, write, doc=f"Deprecated alias of `{new}`.")


def alias_method(cls: type[Any], old: str, new: str) -> None:
    """Adds a method under its old name. A subclass that overrides the old name also overrides the new one."""
    implementation = getattr(cls, new)

    @functools.wraps(implementation)
    def current(self: object, *args: object, **kwargs: object) -> object:
        if getattr(type(self), old) is alias:
            return implementation(self, *args, **kwargs)
        warn(f"{type(self).__name__}.{old}", new)
        return getattr(self, old)(*args, **kwargs)

    @functools.wraps(implementation)
    def alias(self: object, *args: object, **kwargs: object) -> object:
        warn(f"{cls.__name__}.{old}", new)
        if getattr(type(self), old) is alias:
            return getattr(self, new)(*args, **kwargs)
        # Reached through `super()` from an override, which the new name would call again.
        return implementation(self, *args, **kwargs)

    alias.__name__, alias.__doc__ = old, f"Deprecated alias of `{new}`."
    setattr(cls, old, alias)
    setattr(cls, new, current)


class WarningDict(dict[str, Any]):
    """A dictionary that warns when a deprecated key is looked up. Iterating and copying do not warn.

    Args:
        values: The items, including those with deprecated keys.
        replacements: Maps each deprecated key to its replacement.
    """

    def __init__(self, values: Mapping[str, Any], replacements: Mapping[str, str] | None = None) -> None:
        super().__init__(values)
        self._replacements = replacements or {}

    def __getitem__(self, key: str) -> Any:
        if key in self._replacements:
            warn(key, self._replacements[key])
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        """See `dict.get`."""
        return self[key] if key in self else default
