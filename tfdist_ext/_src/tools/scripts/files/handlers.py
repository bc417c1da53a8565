"""Creates the handler of a function from the parameter that holds its path; see `Call`."""

from __future__ import annotations

import os
from typing import Any

from tfdist_ext._src.tools.scripts.files import operations
from tfdist_ext._src.tools.scripts.files.interception import Call, Handler
from tfdist_ext._src.tools.scripts.files.opening import Access, open_file
from tfdist_ext._src.tools.scripts.files.operations import Change


def queries(parameter: str) -> Handler:
    """The function changes nothing, and returns JSON."""
    return lambda call: operations.query(call.view, call.place(parameter, is_query=True), call.on(parameter))


def opens(parameter: str, access: Access = Access.WRITE, mode: str | None = None) -> Handler:
    """The function opens a file before it returns. `mode` is a parameter with which it can append."""

    def handle(call: Call) -> Any:
        appends = mode is not None and "a" in os.fsdecode(call.get(mode))
        place = call.place(parameter)
        return open_file(call.view, place, Access.APPEND if appends else access, call.on(parameter))

    return handle


def changes(parameter: str, kind: Change, *, follows: bool | None = None) -> Handler:
    """The function changes a path, and returns None."""
    through = kind not in (Change.DIRECTORY, Change.REMOVE) if follows is None else follows
    return lambda call: operations.change(
        call.view, call.place(parameter, follows=through), kind, call.on(parameter)
    )


def moves(*, links: bool = False) -> Handler:
    """The function has the parameters of `os.rename`."""
    return lambda call: operations.move(
        call.view,
        call.place("0 src", directory="src_dir_fd", follows=False),
        call.place("1 dst", directory="dst_dir_fd", follows=False),
        lambda source, target: call.with_("0 src", source).with_("1 dst", target).run(),
        links=links,
    )


def fills(parameter: str, default: str | None = None) -> Handler:
    """The function writes a path through other intercepted functions, and returns that argument or a scalar."""

    def handle(call: Call) -> Any:
        given, results = call.get(parameter), []

        def run() -> Any:
            results.append(result := call.run())
            return [result] if result is None or isinstance(result, (str, int)) else []

        place = call.with_(parameter, given or default if default else given).place(parameter)
        recorded = operations.whole(call.view, place, run)
        return [*results, *recorded, given][0]

    return handle


def locates(parameter: str) -> Handler:
    """The function uses a path in ways that cannot be followed, and must find private files."""
    return lambda call: call.on(parameter)(call.place(parameter).present)


def reads_later(parameter: str) -> Handler:
    """The function returns a lazy reader of one or several files, which is taken to read their present versions."""

    def handle(call: Call) -> Any:
        def locate(path: Any) -> Any:
            return open_file(
                call.view, call.view.place(call.site, "lazy", path), Access.READ, lambda one: one
            )

        given = call.get(parameter)
        return call.on(parameter)(list(map(locate, given)) if isinstance(given, list) else locate(given))

    return handle
