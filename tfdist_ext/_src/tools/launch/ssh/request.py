"""The flags that run a job on several hosts, and what they ask of each host."""

from __future__ import annotations

import argparse
import dataclasses
import os
import pathlib
import re
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.base import json_input
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import gpus
from tfdist_ext._src.tools.launch.environments.recipe import Recipe
from tfdist_ext._src.tools.launch.project import entries, import_path, old_copies, records, snapshot, sources
from tfdist_ext._src.tools.launch.project.records import Record
from tfdist_ext._src.tools.launch.project.snapshot import Snapshot
from tfdist_ext._src.tools.launch.ssh import hosts
from tfdist_ext._src.tools.launch.tuning.settings import Settings
from tfdist_ext._src.tools.launch.tuning.settings_file import Tuned
from tfdist_ext._src.tools.scripts import modules

_NEED_HOSTS = ("python", "directory", "copy", "env", "interface", "detach")
_NEED_COPY = ("include", "exclude", "project")
# The settings of this package apply to the whole job. `PYTHONHASHSEED` must be equal on all workers.
_ALWAYS_PASSED = re.compile(rf"(?!{gpus.SHARE}$)TFDIST_EXT_\w+|PYTHONHASHSEED|TERM|NO_COLOR")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Request:
    """What to run on the hosts.

    Attributes:
        slots: The number of workers of each host.
        python: The value of `--python`.
        recipe: The environment that hosts may build, or None.
        record: What the hosts remember of the job, or None without `--copy` and `--detach`.
        origin: The name of this directory's copy in release 0.6.0, or empty if the job must not continue that.
        is_project_given: Whether `--project` was passed.
        directory: The working directory on the hosts, without a copy.
        copy: What `--copy` sends, or None.
        interfaces: The values of `--interface`.
        command: What every task runs.
        runs_script: Whether this is `train`, whose command starts with the interpreter.
        sources: The digest of each source file that the hosts must have, by its path in their working directory.
        packages: The modules that the hosts must be able to import.
        import_roots: The directories whose packages come before installed ones.
        checkpoints: The directory of `--checkpoints` if it has files on this host, or None.
        variables: What to add to each host's environment.
        threads: The value of `--threads`, which applies to each host.
        grace_seconds: The value of `--grace-seconds`.
        tuned: The contents of `--settings`.
        report_dir: The local directory of `--report`.
    """

    slots: Mapping[str, int]
    python: str | None
    recipe: Recipe | None
    record: Record | None
    origin: str
    is_project_given: bool
    directory: str
    copy: Snapshot | None
    interfaces: Sequence[str]
    command: Sequence[str]
    runs_script: bool
    sources: Mapping[str, str | None]
    packages: Sequence[str]
    import_roots: Sequence[str]
    checkpoints: str | None
    variables: Mapping[str, str]
    threads: int | None
    grace_seconds: float
    tuned: Tuned | None
    report_dir: pathlib.Path | None

    def for_supervisor(self) -> dict[str, Any]:
        """Returns the request of a detached supervisor as plain data. Its agents start in their working directories."""
        prepared = dataclasses.replace(
            self, recipe=None, copy=None, directory=".", sources={}, checkpoints=None
        )
        return dataclasses.asdict(prepared)

    @classmethod
    def from_plain(cls, fields: Mapping[str, Any]) -> Request:
        """Reverses `for_supervisor`, with paths as text."""
        tuned, report_dir = fields["tuned"], fields["report_dir"]
        objects = {
            "record": Record(**fields["record"]),
            "tuned": tuned and Tuned(**{**tuned, "settings": Settings(**tuned["settings"])}),
            "report_dir": report_dir and pathlib.Path(report_dir),
        }
        return cls(**{**fields, **objects})


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Adds the flags for jobs on several hosts."""
    add = parser.add_argument_group("several hosts, through ssh").add_argument
    add("--hosts", metavar="NAME[:N],...", help="run on these hosts, with N workers on each (default 1)")
    add("--hostfile", metavar="FILE", help="read the hosts from lines such as `NAME slots=N`")
    add(
        "--copy",
        action="store_true",
        help="run a snapshot of this directory, without Git-ignored files, with its requirements; fetch the results",
    )
    add(
        "--include",
        action="append",
        metavar="PATH",
        help="also send this ignored, linked or large data; repeatable",
    )
    add("--exclude", action="append", metavar="PATH", help="do not send this file or folder; repeatable")
    add(
        "--project",
        metavar="NAME",
        help="identifies runs on the hosts (default: this directory's path in your home)",
    )
    add("--detach", action="store_true", help="let the job run on its own, and exit; see `tfdist-ext jobs`")
    add("--python", metavar="PATH", help="use this interpreter on the hosts, and install nothing")
    add(
        "--directory",
        metavar="DIR",
        help="working directory on the hosts (default: the same path as on this host)",
    )
    add("--env", action="append", metavar="NAME[=VALUE]", help="pass an environment variable; repeatable")
    add(
        "--interface",
        metavar="NAME,...",
        help="connect the tasks through these interfaces or networks, such as eth1 or 10.1.0.0/16",
    )


def has_hosts(arguments: argparse.Namespace) -> bool:
    """Returns whether the flags name hosts."""
    return arguments.hosts is not None or arguments.hostfile is not None


def slots(arguments: argparse.Namespace, default_slots: int = 1) -> dict[str, int] | None:
    """Returns the number of workers of each host, or None for a local job.

    Raises:
        ValueError: The flags are invalid.
    """
    if not has_hosts(arguments):
        if flags := [name for name in (*_NEED_HOSTS, *_NEED_COPY) if vars(arguments)[name]]:
            raise ValueError(f"--{flags[0].replace('_', '-')} needs --hosts or --hostfile")
        return None
    if arguments.hosts is not None and arguments.hostfile is not None:
        raise ValueError("pass either --hosts or --hostfile")
    if arguments.mpi:
        raise ValueError(
            "--mpi starts ranks on this host only. Between hosts, use mpirun; see docs/guides/clusters/mpi.md"
        )
    if flags := [name for name in _NEED_COPY if vars(arguments)[name] and not arguments.copy]:
        raise ValueError(f"--{flags[0]} needs --copy")
    if arguments.copy and arguments.directory is not None:
        raise ValueError("--copy chooses the directory on each host; remove it, or remove --directory")
    if arguments.hosts is not None:
        return hosts.parse_list(arguments.hosts, default_slots)
    try:
        text = json_input.read_text(arguments.hostfile)
    except OSError as error:
        raise ValueError(f"cannot read --hostfile {arguments.hostfile}: {error.strerror}") from None
    except ValueError as error:
        raise ValueError(f"--hostfile {arguments.hostfile} {error}") from None
    return hosts.parse_file(text, arguments.hostfile, default_slots)


def from_flags(
    arguments: argparse.Namespace,
    slots: Mapping[str, int],
    command: Sequence[str],
    variables: Mapping[str, str],
    *,
    script: str | None,
    tuned: Tuned | None,
) -> Request:
    """Returns the request of a command line.

    Args:
        arguments: The flags of `run`.
        slots: The result of `slots`.
        command: What every task runs.
        variables: What the launcher adds to the environment.
        script: The script of `train`, or its module if `arguments.module` is set, or None.
        tuned: The contents of `--settings`.

    Raises:
        ValueError: The flags are invalid, or the directory cannot be copied.
        OSError: A file cannot be read.
    """
    here, inherited = pathlib.Path.cwd(), environment.inherited()
    passed = {name: text for name, text in inherited.items() if _ALWAYS_PASSED.fullmatch(name)}
    passed |= {**variables, **dict(_variable(text, inherited) for text in arguments.env or ())}
    passed.pop(environment.REPORT, None)
    for read in (environment.start_timeout_seconds, environment.peer_timeout_seconds):
        read(1.0, passed)  # Raises for an invalid value.
    checkpoints = vars(arguments).get("checkpoints")
    copy, roots = None, list[str]()
    if arguments.copy:
        outputs = filter(None, (arguments.log_dir, arguments.report, checkpoints))
        copy = Snapshot(here, arguments.include or (), arguments.exclude or (), outputs)
        roots = import_path.usual_roots(
            copy.entries, [snapshot.relative(here, path) for path in sys.path if path]
        )
    runs_script, label = script is not None, shlex.join(arguments.command if script else command)
    module = script if vars(arguments).get("module") else None
    if module is not None:
        script = os.path.relpath(modules.find(module, roots))
    script = script or next((word for word in command if word.endswith(".py") and os.path.isfile(word)), None)
    # The path of this checkout means nothing in a copy or in another directory.
    if script and os.path.isabs(script) and (arguments.copy or arguments.directory):
        if entries.is_inside(relative := snapshot.relative(here, script)):
            command, script = [relative if word == script else word for word in command], relative
    needs = sources.Sources({}, [module.partition(".")[0]] if module else [])
    # The hosts may have an installed module elsewhere.
    if script and (module is None or (entries.is_inside(script) and "site-packages" not in script)):
        needs = sources.of_script(script, roots, module)
    record = Record(
        id=records.new_id(),
        started=time.time(),
        command=label,
        hosts=list(slots),
        project=arguments.project or project_of(here),
        checkpoints=checkpoints
        and (checkpoints.rstrip("/") if "://" in checkpoints else os.path.normpath(checkpoints)),
        snapshot=copy.digest if copy else None,
        is_detached=arguments.detach,
    )
    return Request(
        slots=slots,
        python=arguments.python,
        recipe=Recipe(copy) if copy and not arguments.python else None,
        record=record if copy or arguments.detach else None,
        origin=old_copies.key_of(here),
        is_project_given=arguments.project is not None,
        directory=arguments.directory or _as_typed(here),
        copy=copy,
        interfaces=[name.strip() for name in (arguments.interface or "").split(",") if name.strip()],
        command=command,
        runs_script=runs_script,
        sources=needs.files,
        # Another program may use another interpreter.
        packages=needs.packages if runs_script or command[0] in ("python", "python3") else [],
        import_roots=roots,
        checkpoints=checkpoints if checkpoints and any(pathlib.Path(checkpoints).glob("*")) else None,
        variables=passed,
        threads=arguments.threads,
        grace_seconds=arguments.grace_seconds,
        tuned=tuned,
        report_dir=output_folder(arguments, arguments.report),
    )


def output_folder(arguments: argparse.Namespace, path: str | None) -> pathlib.Path | None:
    """Returns the supervisor's path for the value of `--log-dir` or `--report`."""
    if path is None:
        return None
    relative = snapshot.relative(pathlib.Path.cwd(), path)
    return pathlib.Path(relative if arguments.detach and entries.is_inside(relative) else path)


def project_of(here: pathlib.Path) -> str:
    """Names a directory in the same way on a laptop and on each login node."""
    typed, home = pathlib.Path(_as_typed(here)), pathlib.Path.home()
    for path, top in ((here, home.resolve()), (typed, home)):
        if path.is_relative_to(top):
            return str(path.relative_to(top))
    return str(here)


def _variable(text: str, inherited: Mapping[str, str]) -> tuple[str, str]:
    name, has_value, value = text.partition("=")
    if not name or not (has_value or name in inherited):
        raise ValueError(
            f"--env {text}: the variable is not set. Export it, or write --env {name or 'NAME'}=VALUE"
        )
    return name, value if has_value else inherited[name]


def _as_typed(here: pathlib.Path) -> str:
    """Returns the shell's name of the working directory, because a link such as /home may differ between hosts."""
    typed = pathlib.Path(environment.variable("PWD") or here)
    return str(typed if typed.is_absolute() and typed.resolve() == here else here)
