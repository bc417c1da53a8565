"""Opens files: the real ones on the first worker, and old versions or substitutes on a repeating one.

Handles that both read and write, such as memory maps, must see each other's changes. Consecutive ones form a series,
for which the old content is kept once, and a repeating worker has one substitute.
"""

from __future__ import annotations

import enum
import os
import shutil
import traceback
from typing import Any

from tfdist_ext._src.tools.scripts.files import operations, outcomes, paths, ranks
from tfdist_ext._src.tools.scripts.files.operations import Run
from tfdist_ext._src.tools.scripts.files.outcomes import Outcome
from tfdist_ext._src.tools.scripts.files.view import Place, Role, View


class Access(enum.Enum):
    """How a file is opened."""

    READ = "r"
    WRITE = "w"
    APPEND = "a"
    UPDATE = "r+"
    CREATE = "w+"


def open_file(view: View, place: Place, access: Access, run: Run, *, needs_name: bool = False) -> Any:
    """Makes a call that opens a file. With `needs_name`, a substitute stays linked until the end of the turn."""
    if place.role is Role.DIRECT:
        return run(place.present)
    view.has_written |= access is not Access.READ
    if place.role is Role.FIRST:
        return (
            _read_first(view, place, run) if access is Access.READ else _write_first(view, place, access, run)
        )
    if (outcome := view.take(place)) is None:
        keeps = access in (Access.APPEND, Access.UPDATE)
        return run(place.present if access is Access.READ else operations.private(view, place, keeps))
    outcomes.replay(outcome)
    if access is Access.READ:
        return run(_to_read(view, place, outcome))
    view.overlay.release(place.path)
    if "series" in outcome:
        with view.scratch.locked():
            return run(_substitute_of_series(view, place, access, outcome["series"]))
    substitute = operations.sink(view, place.path)
    if access is Access.APPEND:
        with open(substitute, "wb") as file:
            file.truncate(outcome["size"])
    if (replay := view.replay(place.owner)) and outcome.get("write") in replay.final_writes:
        view.discarded.put(place.path, [substitute, outcome.get("size", 0), str(place.site)])
        needs_name = True
    try:
        return run(substitute)
    finally:
        if not needs_name:
            paths.discard(substitute)


def _is_logging() -> bool:
    return any(frame.f_globals.get("__name__") == "logging" for frame, _ in traceback.walk_stack(None))


def _read_first(view: View, place: Place, run: Run) -> Any:
    with operations.recording(view, place, may_guard=True) as outcome:
        if view.is_recorded(place):
            if (series := view.recorder.series.get(place.path)) and paths.is_open(place.path):
                outcome["series"] = series
            outcome["version"] = view.recorder.read(place.path)
        return run(place.present)


def _to_read(view: View, place: Place, outcome: Outcome) -> Any:
    if "series" in outcome and (own := view.substitutes.get(outcome["series"]["name"])):
        return own["path"]
    if not outcome.get("version"):
        return place.present
    content = view.content(place.site, place.owner, outcome["version"], place.path)
    return place.present if content == place.path and not view.overlay.covers(content) else content


def _write_first(view: View, place: Place, access: Access, run: Run) -> Any:
    recorder, path = view.recorder, place.path
    with operations.changing(view, place, replaces=access is not Access.APPEND) as outcome:
        if access in (Access.UPDATE, Access.CREATE) and view.is_recorded(place):
            with view.scratch.locked():
                series = outcome["series"] = _series_of(view, path, access)
                recorder.versions.keep(path, is_in_place=True)
                result = run(place.present)
                recorder.series.put(path, {**series, "sites": [*{*series["sites"], place.site.digest}]})
            recorder.opened(path, None)
            return result
        if access is Access.APPEND:
            outcome["size"] = (paths.stamp(path) or [0])[0]
        recorder.series.drop(path)
        recorder.versions.keep(path, is_in_place=True)
        result = run(place.present)
        recorder.opened(path, result if type(result) is int and "+" not in access.value else None)
        # Only a script that knows its rank can divide its work. A log handler records what each worker does.
        if (
            view.is_recorded(place)
            and not place.site.is_in_framework
            and ranks.is_read_by_script(view.disks.rank)
        ):
            outcome["write"] = None if _is_logging() else view.scratch.new_name()
    if outcome.get("write"):
        recorder.writes.put(path, [outcome["write"], recorder.now()])
    return result


def _series_of(view: View, path: str, access: Access) -> dict[str, Any]:
    recorder, version = view.recorder, None
    if access is Access.UPDATE:
        if series := recorder.series.get(path):
            # The substitute of a new file is discarded once it is closed.
            if (not series["is_new"] and series["at"] > recorder.time_of_replacement(path)) or paths.is_open(
                path
            ):
                return series
        if paths.is_mapped(path):
            recorder.versions.lose(path)  # A map of the old version would miss the update.
        version = recorder.read(path)
    name, is_new = f"{view.disks.rank}/{view.scratch.new_name()}", access is Access.CREATE
    return {"name": name, "version": version, "is_new": is_new, "at": recorder.now(), "sites": []}


def is_complete(view: View, place: Place, series: dict[str, Any]) -> bool:
    """Returns whether this worker has passed all the lines at which the first one had updated a file."""
    return {place.site.digest, *view.substitutes.get(series["name"], {}).get("sites", ())} >= set(
        series["sites"]
    )


def _substitute_of_series(view: View, place: Place, access: Access, series: dict[str, Any]) -> str:
    own = view.substitutes.get(series["name"])
    if not is_complete(view, place, series):
        view.fail(place.site, f"it updates {place.path}, which the first worker had updated in other ways")
    if own is None:
        if access is Access.CREATE and len(view.substitutes) % 16 == 15:
            view.discard_substitutes(only_new=True)
        own = {
            "path": operations.sink(view, place.path, "open"),
            "is_new": series["is_new"],
            "pid": os.getpid(),
        }
        own |= {"real": place.path, "sites": []}
        if series["version"]:
            shutil.copyfile(view.content(place.site, place.owner, series["version"], place.path), own["path"])
    view.substitutes.put(series["name"], {**own, "sites": [*{*own["sites"], place.site.digest}]})
    return own["path"]
