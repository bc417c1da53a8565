"""Decides from the facts of each host whether a job can start, and lists the problems."""

from __future__ import annotations

import collections
import os
import shlex
from collections.abc import Mapping, Sequence

from tfdist_ext._src.base import package
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.tools.launch.project import entries
from tfdist_ext._src.tools.launch.ssh.channel import PROTOCOL, Message
from tfdist_ext._src.tools.launch.ssh.connection import HostError, UnreachableError
from tfdist_ext._src.tools.launch.ssh.request import Request
from tfdist_ext._src.tools.launch.supervision.output import say

_COMPARED = {"python_version": "Python", "tensorflow_version": "TensorFlow", "keras_version": "Keras"}


def check_package(facts: Message, request: Request) -> None:
    """Raises `HostError` unless a host has the launcher's version of this package, and TensorFlow if it needs it."""
    version = facts["versions"]["tfdist_ext_version"]
    if version != package.VERSION:
        raise HostError(
            f"has tfdist_ext {version}, but this host has {package.VERSION}. Install the same version"
        )
    if facts["protocols"] != [PROTOCOL, preflight.PROTOCOL_VERSION]:
        raise HostError(
            f"has a different revision of tfdist_ext {version}. Install the same revision as on this host"
        )
    if request.runs_script and not (facts["has_tensorflow"] or facts["is_incomplete"]):
        raise HostError(
            f"TensorFlow is not installed for {facts['python']}. Install tfdist_ext[cpu] or [cuda]"
        )


def check_directory(facts: Message, request: Request) -> None:
    """Raises `HostError` unless a host has the working directory, the program, the script's files and its imports."""
    if facts["directory"] is None:
        raise HostError(
            f"has no directory {request.directory}. Pass --copy, or --directory with its path there"
        )
    for name, digest in request.sources.items():
        if facts["files"][name] == digest:
            continue
        if request.copy is None:
            fix = "Update it there, or pass --copy"
        elif name in request.copy.entries:
            fix = "An interrupted job has changed it. Fetch that job's files with `tfdist-ext jobs fetch`"
        elif entries.is_inside(name):
            fix = f"It was left out; pass --include {shlex.quote(name)}"
        else:
            fix = "--copy sends only this directory, so run the command in one that contains it"
        raise HostError(
            f"has no {name}. {fix}" if facts["files"][name] is None else f"has a different {name}. {fix}"
        )
    if missing := facts["missing_packages"]:
        fix = (
            "List the packages in requirements.txt"
            if request.recipe
            else f"Install them for {facts['python']}"
        )
        raise HostError(f"cannot import {', '.join(missing)}, which the script needs. {fix}")
    if not facts["has_program"]:
        raise HostError(f"cannot find or execute {request.command[0]}. Install it there, or pass --env PATH")


def check_leader(name: str, facts: Message, request: Request) -> None:
    """Raises `HostError` if the job would start from the beginning, although the launcher's host has checkpoints."""
    if request.checkpoints is not None and not facts["has_checkpoints"]:
        target = f"{name}:{os.path.join(facts['directory'], request.checkpoints)}"
        raise HostError(
            f"leads the job, but has no {request.checkpoints}, which this host has. Pass another --checkpoints, or to "
            f"resume, run: {shlex.join(['scp', '-r', request.checkpoints, target])}"
        )


def version_problems(facts: Mapping[str, Message]) -> dict[str, HostError]:
    """Returns the hosts whose Python, TensorFlow or Keras differs from that of most hosts."""
    differences = collections.defaultdict(list)
    for key, label in _COMPARED.items():
        versions = {name: one["versions"][key] for name, one in facts.items() if one["versions"].get(key)}
        for usual, _ in collections.Counter(versions.values()).most_common(1):
            example = next(name for name, version in versions.items() if version == usual)
            for name, version in versions.items():
                if version != usual:
                    differences[name].append(f"{label} {version}, but {example} has {usual}")
    return {
        name: HostError(f"has {'; '.join(texts)}. Install the same versions on all hosts")
        for name, texts in differences.items()
    }


def no_address(failures: Sequence[str], interfaces: Sequence[str], wanted: Sequence[str]) -> HostError:
    """Returns the problem of a host without a usable address, given the failure of each that was tried."""
    if failures:
        return HostError(
            f"cannot be reached at {'; '.join(failures)}. Allow TCP between the hosts, or pass --interface"
        )
    lacking = f"no address for --interface {','.join(wanted)}" if wanted else "no network address"
    return HostError(f"has {lacking}. Its interfaces are {', '.join(interfaces)}")


def exit_code(problems: Mapping[str, HostError]) -> int:
    """Returns the launcher's exit code, which tells whether the same command can succeed later."""
    is_transient = all(isinstance(problem, UnreachableError) for problem in problems.values())
    return outcome.PEER_NEVER_STARTED if is_transient else 2


def report(problems: Mapping[str, HostError], num_hosts: int) -> int:
    """Prints the `table`, and returns the `exit_code`."""
    for line in table(problems, num_hosts):
        say(line)
    return exit_code(problems)


def table(problems: Mapping[str, HostError], num_hosts: int) -> list[str]:
    """Returns the lines that report the problems.

    Example:
        >>> table({"a": HostError("has no x.py"), "three": HostError("has no y.py")}, 4)
        ['no task was started, because 2 of 4 hosts are not ready:', '  a      has no x.py', '  three  has no y.py']
    """
    width, verb = max(map(len, problems)), "is" if len(problems) == 1 else "are"
    heading = f"no task was started, because {len(problems)} of {num_hosts} hosts {verb} not ready:"
    return [heading, *(f"  {name:<{width}}  {problem}" for name, problem in problems.items())]
