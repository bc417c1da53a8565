"""The kinds of calls on files: what the first worker records of each, and what a repeating worker does instead.

Each function takes `run`, which makes the original call on a given path.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import shutil
from collections.abc import Callable, Iterator
from typing import Any

from tfdist_ext._src.tools.scripts.files import outcomes, paths, products
from tfdist_ext._src.tools.scripts.files.outcomes import Outcome
from tfdist_ext._src.tools.scripts.files.view import Place, Role, View, observing, thread

Run = Callable[[Any], Any]


class Change(enum.Enum):
    """What a call without a result does to a path."""

    DIRECTORY = enum.auto()
    CREATE = enum.auto()
    """Writes a file, a link or a tree."""
    RESIZE = enum.auto()
    METADATA = enum.auto()
    REMOVE = enum.auto()


@contextlib.contextmanager
def recording(view: View, place: Place, *, may_guard: bool = False) -> Iterator[Outcome]:
    """Yields the outcome to fill in, and records it or the block's error."""
    outcome: Outcome | None
    try:
        yield (outcome := {})
    except BaseException as error:
        outcome = outcomes.of_error(error)
        raise
    finally:
        if view.is_recorded(place):
            name = view.recorder.add(place.key, outcome)
            if may_guard and outcome and outcomes.is_absence(outcome):
                view.recorder.found_absent(name, place.path, place.site)


@contextlib.contextmanager
def changing(view: View, place: Place, *, is_tree: bool = False, replaces: bool = False) -> Iterator[Outcome]:
    """Like `recording`, for a call that changes its path. `replaces` is whether the old content leaves it."""
    if replaces and view.is_recorded(place) and not view.recorder.time_of_change(place.path):
        view.recorder.native_writes.before_change(place.path, str(place.site))
    try:
        with recording(view, place) as outcome:
            yield outcome
    except BaseException:
        if place.role is Role.FIRST:
            view.recorder.require_calls()  # Other workers must get the error.
        raise
    if place.role is Role.FIRST:
        view.recorder.changed(place.path, is_tree=is_tree)


def query(view: View, place: Place, run: Run) -> Any:
    """Makes a call that changes nothing, and whose result is JSON."""
    if (found := view.take(place)) is not None:
        return outcomes.replay(found)
    with recording(view, place, may_guard=True) as outcome:
        outcome["value"] = run(place.present)
    return outcome["value"]


def listing(view: View, place: Place, run: Run) -> list[Any]:
    """Lists a directory. An entry is a list that starts with its name."""

    def merged(path: Any) -> list[Any]:
        entries = run(path)
        if (
            view.turn is None
            and not view.overlay.covers(place.path)
            and (own := view.overlay.claimed_in(place.path))
        ):
            entries = [entry for entry in entries if entry[0] not in own]
            entries += [entry for entry in run(view.overlay.mirror(place.path)) if entry[0] in own]
        return entries

    return query(view, place, merged)


def sink(view: View, path: str, parent: str = "turn") -> str:
    """Returns an unused path with the same extension, for output that is discarded."""
    return f"{view.scratch.directory(parent)}/{view.scratch.new_name()}-{os.path.basename(path)[-50:]}"


def private(view: View, place: Place, keeps_content: bool) -> str:
    """Returns where a call that the first worker did not make can write."""
    if view.takes_over(place):
        return place.path
    is_new = not view.overlay.covers(place.path)
    mirror = view.overlay.claim(place.path, str(place.site))
    if is_new and keeps_content and os.path.isfile(place.path):
        with contextlib.suppress(FileNotFoundError):  # The first worker may be running.
            shutil.copyfile(place.path, mirror)
    return mirror


def change(view: View, place: Place, kind: Change, run: Run) -> None:
    """Makes a call that changes one path and has no result."""
    if place.role is not Role.REPEATING:
        is_tree = kind not in (Change.DIRECTORY, Change.METADATA)
        with changing(view, place, is_tree=is_tree, replaces=kind is Change.REMOVE):
            if kind is not Change.DIRECTORY and (kind is not Change.METADATA or os.path.isfile(place.path)):
                view.recorder.versions.keep(place.path, is_in_place=kind is not Change.REMOVE)
            run(place.present)
    elif (outcome := view.take(place)) is not None:
        outcomes.replay(outcome)
        if kind is Change.REMOVE:
            view.overlay.release(place.path)
    elif view.overlay.covers(place.path):
        # What a command or a move would have put there is missing.
        if os.path.lexists(place.present) or kind not in (Change.REMOVE, Change.METADATA):
            run(private(view, place, False))
    elif kind is Change.REMOVE:
        _hide(view, place)
    elif kind is Change.METADATA and not os.path.lexists(place.path) and view.takes_over(place):
        run(place.path)  # `Path.touch` creates the file if this fails.
    elif kind is not Change.METADATA and not paths.is_real_directory(place.path):
        mirror = private(view, place, kind is Change.RESIZE)
        if not os.path.isdir(mirror):
            run(mirror)
        if "alone" in view.state:
            view.overlay.expose(place.path)


def _hide(view: View, place: Place) -> None:
    """Removes a path for this worker alone, unless the first worker has left its final state there."""
    view.overlay.release(place.path)
    if not view.has_changed(place.path):
        view.overlay.claim(place.path, str(place.site))


def move(
    view: View, source: Place, target: Place, run: Callable[[Any, Any], Any], *, links: bool = False
) -> None:
    """Renames a path, or creates a hard link. Only the target identifies the call: the source is often temporary."""
    if Role.REPEATING not in (source.role, target.role):
        return _move_first(view, source, target, run, links)
    read, outcome = view.take(source), view.take(target)
    is_own = source.role is not Role.REPEATING or view.overlay.covers(source.path)
    if outcome is not None:
        outcomes.replay(outcome)
        view.overlay.release(target.path)
    elif source.path == target.path:
        return None
    elif is_own and read is None:
        copy = shutil.copyfile if links else shutil.move
        if os.path.lexists(source.present):
            _receive(view, target, lambda path: copy(source.present, path))
    else:
        _copy_moved(view, source, target, read or {})
    if links:
        return None
    if source.role is Role.REPEATING:
        _hide(view, source)
    else:
        change(view, source, Change.REMOVE, paths.discard)
    return None


def _copy_moved(view: View, source: Place, target: Place, read: Outcome) -> None:
    """Fills a target that differs from the first worker's, and leaves the source."""

    def content(version: str | None) -> str:
        return view.content(source.site, source.owner, version, source.path) if version else source.path

    outcomes.replay(read)
    if "tree" in read and target.role is Role.DIRECT:
        products.apply(
            target.path, read["tree"], lambda version, path: shutil.copyfile(content(version), path)
        )
    elif os.path.isfile(file := content(read.get("version"))):
        with contextlib.suppress(FileNotFoundError):  # The first worker may be running.
            _receive(view, target, lambda path: shutil.copyfile(file, path))
    elif target.role is Role.FIRST:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV), source.path)  # `shutil.move` then copies.
    elif "target" in read:
        _receive(view, target, lambda path: products.link(read["target"], path))


def _receive(view: View, target: Place, create: Run) -> None:
    if target.role is not Role.REPEATING:
        change(view, target, Change.CREATE, create)
    elif view.overlay.covers(target.path) or not paths.is_real_directory(target.path):
        paths.discard(mirror := private(view, target, False))
        create(mirror)
        if "alone" in view.state:
            view.overlay.expose(target.path)


def _move_first(
    view: View, source: Place, target: Place, run: Callable[[Any, Any], Any], links: bool
) -> None:
    versions = view.recorder.versions
    with (
        changing(view, source, is_tree=True, replaces=not links) as read,
        changing(view, target, is_tree=True, replaces=True),
    ):
        if view.is_recorded(source) and not os.path.islink(source.path):
            read["version"] = view.recorder.read(source.path)  # For a worker whose target has another name.
        if not os.path.isdir(target.path):
            versions.keep(target.path, is_in_place=False)
        read["target"] = target.path
        if target.role is Role.DIRECT:
            if view.is_recorded(source) and paths.is_real_directory(source.path):
                read["tree"] = products.describe(source.path, {}, view.recorder.read)
            versions.keep(source.path, is_in_place=True)
        run(source.present, target.present)
        if not links:
            versions.moved(source.path, target.path)


def whole(view: View, place: Place, run: Callable[[], Any]) -> Any:
    """Makes a call that writes a path through intercepted calls, and returns JSON. A repeating worker skips it."""
    if (found := view.take(place)) is not None:
        return outcomes.replay(found)
    turn, outer, outcome = view.turn, thread.wholes, None
    if place.role is Role.FIRST:
        thread.wholes = (*outer, (place.path, turn))
    try:
        with observing(True):
            outcome = {"value": run()}
        return outcome["value"]
    except OSError as error:
        outcome = outcomes.of_error(error)
        raise
    finally:
        thread.wholes = outer
        # If the call has communicated, the other workers are already inside it.
        if view.turn == turn and view.is_recorded(place):
            view.recorder.add(place.key, outcome)
            view.recorder.changed(place.path)
