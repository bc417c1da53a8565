"""`tfdist-ext inspect`: which checkpoints are in a directory, are they intact, and what is in them?"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import json
import os
import pathlib
import sys
import time
from collections.abc import Mapping, Sequence

from tfdist_ext._src.base.errors import CheckpointError
from tfdist_ext._src.checkpoint.format import stacks
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory, Directory, Problems
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.stores import model_folders
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.tools.launch.commands.inspect_report import Inspected, as_json, details, overview

_STATE_OF_CHIEF = "worker-00000.json"


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags.

    Returns:
        0 if all that was asked for is well, 1 if something is not intact, 2 if there is nothing to look at.
    """
    arguments = _parser().parse_args(list(argv))
    try:
        directory = open_directory(arguments.directory)
        wanted = _wanted_of_models(directory, arguments.step) or [
            (directory, _wanted(directory, arguments.step))
        ]
    except (CheckpointError, ValueError) as error:
        sys.stderr.write(f"tfdist-ext inspect: {error}\n")
        return 2
    found = {place.path: _inspected(place, records, deep=arguments.verify) for place, records in wanted}
    if arguments.step is not None:
        found = {path: [_with_stacks(path, one) for one in ones] for path, ones in found.items()}
    sys.stdout.write(_text(directory, found, arguments))
    return 1 if any(one.problem is not None for ones in found.values() for one in ones) else 0


def _inspected(directory: Directory, records: Sequence[CheckpointRecord], *, deep: bool) -> list[Inspected]:
    problem_of = functools.partial(directory.check, deep=True) if deep else directory.look
    known: Problems = {}
    checked = [Inspected(record, problem_of(record, known=known), deep) for record in records]
    # Training may have deleted one meanwhile; that is no problem of the checkpoint.
    return [one for one in checked if one.problem is None or directory.has(one.record)]


def _with_stacks(directory: str, one: Inspected) -> Inspected:
    manifest, local = one.record.manifest, pathlib.Path(one.record.path, _STATE_OF_CHIEF)
    if one.problem or manifest is None or all(file.name != _STATE_OF_CHIEF for file in manifest.files):
        return one
    try:
        is_here = "://" not in directory or local.exists()
        text = (
            local.read_bytes() if is_here else FsspecStore(directory).get(f"{one.record.name}/{local.name}")
        )
        return dataclasses.replace(one, stacks=stacks.listed(json.loads(text or b"").get("paths", {})))
    except (OSError, ValueError, RecursionError) as error:
        return dataclasses.replace(one, problem=f"{local.name} cannot be read: {error}")


def _wanted_of_models(
    directory: Directory, step: int | None
) -> list[tuple[Directory, list[CheckpointRecord]]]:
    """Returns the checkpoints in the subdirectories that `tfdist-ext train` writes."""
    if directory.records():
        return []
    places = [open_directory(f"{directory.path}/{folder}") for folder in model_folders.names_in(directory)]
    found = [(place, [one for one in place.records() if step in (None, one.step)]) for place in places]
    if places and step is not None and not any(records for _, records in found):
        raise CheckpointError(
            f"{directory.path} holds no checkpoint of step {step}. Omit --step to list all."
        )
    return [(place, records) for place, records in found if records]


def _wanted(directory: Directory, step: int | None) -> list[CheckpointRecord]:
    if directory.is_local and not os.path.exists(directory.path):
        raise CheckpointError(f"{directory.path} does not exist. Check the path.")
    records = directory.records()
    if not records:
        hint = _hint(directory.path) if directory.is_local else ""
        raise CheckpointError(f"{directory.path} holds no checkpoint.{hint}")
    wanted = [record for record in records if step in (None, record.step)]
    if not wanted:
        steps = ", ".join(str(one) for one in sorted({record.step for record in records}))
        raise CheckpointError(f"{directory.path} holds no checkpoint of step {step}. Try one of: {steps}.")
    return wanted


def _hint(path: str) -> str:
    """Somebody may have named the directory above, or one checkpoint."""
    if CheckpointDirectory(os.path.dirname(path)).records():
        return f" Try its parent directory, {os.path.dirname(path)}."
    for name in sorted(os.listdir(path)):
        inner = os.path.join(path, name)
        if os.path.isdir(inner) and CheckpointDirectory(inner).records():
            return f" Try {inner}."
    return ""


def _text(
    directory: Directory, found: Mapping[str, Sequence[Inspected]], arguments: argparse.Namespace
) -> str:
    now = time.time()
    if arguments.json:
        rows = [
            as_json(one, now, with_details=arguments.step is not None)
            for ones in found.values()
            for one in ones
        ]
        return (
            json.dumps({"directory": directory.path, "checkpoints": rows}, indent=1, allow_nan=False) + "\n"
        )
    if arguments.step is None:
        blocks = [
            [f"{path}:"] * (path != directory.path) + overview(ones, now) for path, ones in found.items()
        ]
    else:
        blocks = [details(one, now) for ones in found.values() for one in ones]
    return "\n\n".join(map("\n".join, blocks)) + "\n"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext inspect",
        description="Lists the checkpoints in a directory: step, epoch/batch, age, size, state and metrics.",
        epilog="The exit code is 0 on success, 1 if a checkpoint is damaged, and 2 if none is found.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("directory", metavar="DIR", help="checkpoint directory")
    add("--step", type=int, metavar="N", help="show details of the checkpoint at this step")
    add("--verify", action="store_true", help="read every tensor and compare its checksum; starts TensorFlow")
    add("--json", action="store_true", help="print JSON")
    return parser
