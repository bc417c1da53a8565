"""Routes the script's calls of a function to a handler."""

from __future__ import annotations

import functools
import os
import sys
import types
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from tfdist_ext._src.tools.scripts.files import call_sites, paths
from tfdist_ext._src.tools.scripts.files.view import Place, View, thread

Function = Callable[..., Any]
current: View | None = None
# The import system and the native modules keep the original functions.
_UNTOUCHED = ("posix", "_io", "importlib._bootstrap", "importlib._bootstrap_external", "zipimport")


class Call(NamedTuple):
    """An intercepted call. A parameter is given as its position and its names, such as `"0 path filename"`."""

    view: View
    site: call_sites.Site
    original: Function
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def get(self, parameter: str, default: Any = None) -> Any:
        """Returns an argument."""
        if (index := int(parameter[0])) < len(self.args):
            return self.args[index]
        for name in parameter.split()[1:] if self.kwargs else ():
            if name in self.kwargs:
                return self.kwargs[name]
        return default

    def with_(self, parameter: str, value: Any) -> Call:
        """Returns the call with another argument."""
        if value is self.get(parameter):
            return self
        position, *names = parameter.split()
        args, kwargs = list(self.args), dict(self.kwargs)
        if int(position) < len(args):
            args[int(position)] = value
        else:
            kwargs[next((name for name in names if name in kwargs), names[0])] = value
        return Call(self.view, self.site, self.original, tuple(args), kwargs)

    def run(self) -> Any:
        """Calls the original function."""
        return self.original(*self.args, **self.kwargs)

    def on(self, parameter: str) -> Callable[[Any], Any]:
        """Returns a function that calls the original with another argument."""
        return lambda value: self.with_(parameter, value).run()

    def place(self, parameter: str, *, directory: str = "dir_fd", **options: bool) -> Place:
        """See `View.place`. `directory` is the parameter with a descriptor to which the path is relative."""
        given, descriptor = self.get(parameter), self.kwargs.get(directory)
        if descriptor is not None and (parent := paths.of_descriptor(descriptor)):
            given = os.path.join(parent, os.fsdecode(given))
        if self.kwargs.get("follow_symlinks") is False:
            options["follows"] = False
        return self.view.place(self.site, f"{self.original.__name__}/{parameter[0]}", given, **options)


Handler = Callable[[Call], Any]


def site_of(view: View, caller: types.FrameType) -> call_sites.Site | None:
    """Returns the site of a call that needs handling, once it is this worker's turn. Call it unobserved."""
    view.scratch.refresh()
    if "direct" in view.state or (site := call_sites.find(caller)) is None:
        return None
    if view.is_input(site):
        return site if view.overlay else None
    if view.peers is not None:
        view.peers.await_turn()
    return site


def _only_reads(original: Function, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Recognizes the calls that a script makes for each example."""
    if original.__name__ == "open":
        return (args[1] if len(args) > 1 else kwargs.get("mode", kwargs.get("flags", "r"))) in (
            "r",
            "rb",
            "rt",
        )
    return original.__name__ in ("stat", "fstat")


def intercepted(original: Function, handler: Handler) -> Function:
    """Returns a replacement for a function. The calls that the handler makes are not intercepted."""

    @functools.wraps(original, updated=() if isinstance(original, type) else ("__dict__",))
    def function(*args: Any, **kwargs: Any) -> Any:
        if (view := current) is None or thread.is_unobserved:
            return original(*args, **kwargs)
        if view.reads_present_files() and _only_reads(original, args, kwargs):
            return original(*args, **kwargs)
        thread.is_unobserved = True
        try:
            if (site := site_of(view, sys._getframe())) is None:
                return original(*args, **kwargs)
            return handler(Call(view, site, original, args, kwargs))
        finally:
            thread.is_unobserved = False

    vars(function)["autograph_info__"] = None  # As `tf.autograph.experimental.do_not_convert` does.
    return function


class _Builtin(functools.partial[Any]):
    """Like a native function, it is pickled by name, and does not become a method as an attribute of a class."""

    def __reduce__(self) -> str:
        return vars(self)["__name__"]

    def __get__(self, instance: object, owner: type | None = None) -> _Builtin:
        return self


def replace(handlers: Iterable[tuple[Any, str, Handler]]) -> None:
    """Intercepts functions of modules and classes that exist, also where a module has imported them by name."""
    replacements: dict[int, Any] = {}
    for owner, name, handler in handlers:
        if (original := vars(owner).get(name)) is None:
            continue
        function = intercepted(original, handler)
        if isinstance(owner, types.ModuleType):
            if not isinstance(original, types.FunctionType):
                function = functools.update_wrapper(_Builtin(function), function)
                function.__module__ = owner.__name__
            replacements[id(original)] = function
        setattr(owner, name, function)
        for supported in (
            os.supports_dir_fd,
            os.supports_fd,
            os.supports_follow_symlinks,
            os.supports_effective_ids,
        ):
            if original in supported:
                supported.add(function)
    for module in list(sys.modules.values()) if replacements else ():
        # Any other access can load a lazy module.
        names = (
            object.__getattribute__(module, "__dict__") if issubclass(type(module), types.ModuleType) else {}
        )
        if (
            not replacements.keys().isdisjoint(map(id, list(names.values())))
            and names["__name__"] not in _UNTOUCHED
        ):
            names.update(
                {name: replacements[id(one)] for name, one in names.items() if id(one) in replacements}
            )
    # Python 3.13 has `os.scandir` and `os.lstat` in the class behind `Path.glob`.
    for kind in [one for one in vars(sys.modules["glob"]).values() if isinstance(one, type)]:
        for name, value in list(vars(kind).items()):
            if isinstance(value, staticmethod) and id(value.__func__) in replacements:
                setattr(kind, name, replacements[id(value.__func__)])
