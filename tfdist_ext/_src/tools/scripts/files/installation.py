"""Puts a worker and its child processes under a `View`."""

from __future__ import annotations

import functools
import importlib
import json
import os
import sys
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.base import after_import
from tfdist_ext._src.tools.scripts.files import (
    call_sites,
    interception,
    libraries,
    processes,
    standard_library,
)
from tfdist_ext._src.tools.scripts.files.disks import Disks
from tfdist_ext._src.tools.scripts.files.opening import Access
from tfdist_ext._src.tools.scripts.files.scratch import Scratch
from tfdist_ext._src.tools.scripts.files.view import Role, View, observing, thread

# The audit events of changes, and the positions of their paths.
_CHANGES = {
    **dict.fromkeys("open os.chmod os.chown os.mkdir os.remove os.rmdir os.truncate os.utime".split(), (0,)),
    **{"os.rename": (0, 1), "os.link": (1,), "os.symlink": (1,), "shutil.rmtree": (0,)},
    **dict.fromkeys("os.exec os.posix_spawn os.system".split(), ()),
}
_UNSEEN = frozenset(["socket.connect", "http.client.send"])
_EVENTS = frozenset([*_CHANGES, *_UNSEEN, "tempfile.mkdtemp"])
# Each can import the others.
_FRAMEWORKS = ("tensorflow", "keras", "tfdist_ext._src.base.compat")


def install(view: View) -> None:
    """Intercepts the calls of this process, and of the Python processes that `multiprocessing` or joblib start."""
    _replace_functions()
    interception.current = view


@functools.cache
def _replace_functions() -> None:
    interception.replace([*standard_library.handlers(), *processes.handlers()])
    processes.share_results()
    libraries.install()
    imported: set[str] = set()

    def note_import(name: str, _: object) -> None:
        imported.add(name)
        if all(one in imported or one not in sys.modules for one in _FRAMEWORKS):
            if (module := "tfdist_ext._src.tools.scripts.files.frameworks") not in imported:
                imported.add(module)
                importlib.import_module(module).install()

    for name in _FRAMEWORKS:
        after_import.call(name, functools.partial(note_import, name))
    for name in ("multiprocessing.spawn", "joblib.externals.loky.backend.spawn"):
        after_import.call(name, _pass_to_children)
    os.register_at_fork(before=_before_child, after_in_child=_forked)
    sys.addaudithook(_audit)


def _before_child() -> None:
    if (view := interception.current) is not None:
        with observing(False):
            interception.site_of(view, sys._getframe())  # A child cannot wait for the turn itself.
            view.scratch.share()


def _forked() -> None:
    if interception.current is not None:
        interception.current.forked()


def _pass_to_children(module: Any) -> None:
    original = module.get_preparation_data

    @functools.wraps(original)
    def get_preparation_data(*args: Any, **kwargs: Any) -> dict[str, Any]:
        data, view = original(*args, **kwargs), interception.current
        _before_child()
        return data if view is None else {**data, __name__: _Inheritance(view)}

    module.get_preparation_data = get_preparation_data


class _Inheritance:
    """Installs the view when a spawned child loads its start-up data, before it imports the script."""

    def __init__(self, view: View):
        self._arguments = view.disks.to_json(), view.scratch.root

    def __reduce__(self) -> tuple[Callable[..., None], tuple[str, str]]:
        return _install_in_child, self._arguments


def _install_in_child(disks: str, root: str) -> None:
    with observing(False):
        install(View(Disks(*json.loads(disks)), Scratch(root), None))


def _audit(
    event: str, arguments: tuple[Any, ...], is_finalizing: Callable[[], bool] = sys.is_finalizing
) -> None:
    # A hook outlives the globals of its module, so `is_finalizing` is bound as a default.
    if is_finalizing() or event not in _EVENTS or (view := interception.current) is None:
        return
    if (
        event == "tempfile.mkdtemp"
    ):  # This package and libraries pass their own directories to the script's code.
        with observing(False):
            view.temporaries.put(os.path.realpath(os.fsdecode(arguments[0])), None)
    elif event in _UNSEEN:
        if view.turn is not None and not thread.wholes:
            if call_sites.find(sys._getframe(), includes_unmanaged=True) is not None:
                with observing(False):
                    view.recorder.unseen_effect()
    elif view.disks.rank and not thread.is_unobserved:
        if event == "open" and standard_library.access_of(arguments[2]) is Access.READ:
            return
        with observing(False):
            _reject_unseen_change(view, event, arguments)


def _reject_unseen_change(view: View, event: str, arguments: tuple[Any, ...]) -> None:
    """Stops a change that has bypassed the handlers, as through `io.FileIO` or `os.posix_spawn`."""
    caller = sys._getframe(1).f_back
    if caller is None or str(caller.f_globals.get("__name__")).startswith(
        ("importlib.", "_frozen", "tempfile")
    ):
        return
    if (site := interception.site_of(view, caller)) is not None:
        for path in [arguments[index] for index in _CHANGES[event]] or ["."]:
            if (place := view.place(site, event, path)).role is Role.REPEATING:
                view.fail(
                    site, f"its call of `{event}` cannot be intercepted, and may change {place.path} again"
                )
