"""`tfdist-ext tune`: measures a script under several runtime settings, and writes the fastest ones to a file."""

from __future__ import annotations

import argparse
import contextlib
import os
import pathlib
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from types import FrameType

from tfdist_ext._src.base.input_limits import MAX_TASKS_PER_HOST
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.checks import machine
from tfdist_ext._src.tools.launch.commands import run, train_flags
from tfdist_ext._src.tools.launch.commands.defaults import given
from tfdist_ext._src.tools.launch.commands.run import parse_with_command, problem_with, up_to
from tfdist_ext._src.tools.launch.jobs import mpi
from tfdist_ext._src.tools.launch.jobs.plan import check_tasks_of_host
from tfdist_ext._src.tools.launch.ssh import checks as ssh_checks
from tfdist_ext._src.tools.launch.ssh import request as ssh_request
from tfdist_ext._src.tools.launch.supervision.output import say
from tfdist_ext._src.tools.launch.tuning import host_gpus, settings_file, table
from tfdist_ext._src.tools.launch.tuning.host import this_host
from tfdist_ext._src.tools.launch.tuning.measurement import Failure, Measurement
from tfdist_ext._src.tools.launch.tuning.search import Search
from tfdist_ext._src.tools.launch.tuning.settings import Settings, set_by_user
from tfdist_ext._src.tools.launch.tuning.ssh_hosts import SshHosts
from tfdist_ext._src.tools.launch.tuning.trial import PythonCommand, run_trial, start_locally

_EPILOG = """\
Each trial starts the script anew and times its first `fit`, without its callbacks and validation. Code before that
`fit` runs in every trial, including any writes; code after it never runs. Checkpoints are never written.

  tfdist-ext tune -- tfdist-ext train train.py
  tfdist-ext train --settings tuned.json train.py

  tfdist-ext tune -- tfdist-ext train --hosts one,two train.py
  tfdist-ext train --settings tuned.json --hosts one,two train.py

  tfdist-ext tune -- python train.py
  tfdist-ext run --settings tuned.json -- python train.py
"""


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags, `--`, and the training command.

    Returns:
        0 if settings were written, 1 if the script could not be measured, or 128 + the signal that stopped it. If
        hosts are not ready, the exit code of `run`.
    """
    parser = _parser()
    arguments, command = parse_with_command(parser, argv)
    hosts = None
    try:
        if (of_train := _arguments_of_train(command)) is not None:
            flags, python = _flags_of_train(of_train), PythonCommand.of_train(of_train)
            arguments.workers = _workers_of_train(flags, arguments.workers)
            check_tasks_of_host(arguments.workers or 1)
            hosts = SshHosts(flags, python) if ssh_request.has_hosts(flags) else None
        elif problem := problem_with(command, parser.prog):
            raise ValueError(problem)
        else:
            python = PythonCommand.of(command)
        trials = _Trials(python, arguments.seconds, arguments.max_seconds, hosts)
        _check_output(arguments.output)
    except (ValueError, OSError) as error:
        parser.error(str(error))
    try:
        problems = hosts.check(python) if hosts else {}
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    if problems:
        return ssh_checks.report(problems, trials.num_hosts)
    host = hosts.host if hosts else this_host()
    search = Search(
        trials.run, time.monotonic, host, max_seconds=arguments.max_seconds,
        num_workers=hosts.num_workers if hosts else arguments.workers,
        set_by_user=hosts.set_by_user if hosts else set_by_user(environment.inherited()),
        has_mpi=not hosts and mpi.is_installed(), num_hosts=trials.num_hosts,
    )  # fmt: skip
    say(
        f"tuning for at most {arguments.max_seconds:g} s; keep the host{'s' * (trials.num_hosts > 1)} otherwise idle"
    )
    try:
        with _raising_on_signals():
            search.run()
    except _Stopped as stopped:
        say(f"stopped by {stopped.signum.name}; no settings were written")
        return 128 + stopped.signum
    except OSError as error:
        say(f"cannot run a trial: {error}")
        return 1
    finally:
        if search.best.runs:
            with contextlib.suppress(OSError):  # A closed terminal or pipe must not lose the result.
                print(f"\n{table.render(search)}", end="", flush=True)  # noqa: T201
    if (failure := search.best.failure) is not None:
        for line in failure.output:
            say(f"  {line}")
        say(f"cannot tune this job: {failure.reason}")
        return 1
    uses_gpus = search.best.runs[0].num_gpus > 0
    tuned = settings_file.Tuned(
        settings=search.best.settings, num_cpus=host.num_cpus, num_hosts=trials.num_hosts, uses_gpus=uses_gpus,
        processor=hosts.processor if hosts else machine.processor(),
        gpus=hosts.gpus if hosts else host_gpus.names(is_expected=uses_gpus),
    )  # fmt: skip
    return _write(arguments.output, tuned, command)


def _arguments_of_train(command: Sequence[str]) -> list[str] | None:
    """Returns what follows `tfdist-ext train`, or None for another command."""
    for position, word in enumerate(command):
        is_launcher = pathlib.PurePath(word).name in ("tfdist-ext", "tfdist_ext")
        if is_launcher and command[position + 1 : position + 2] == ["train"] and position in (0, 2):
            return list(command[position + 2 :])
    return None


def _flags_of_train(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tfdist-ext train", usage=argparse.SUPPRESS, allow_abbrev=False)
    train_flags.add_flags(parser)
    run.add_flags(parser)
    flags = parser.parse_args(argv)
    if flags.ps:
        raise ValueError("`tune` supports only synchronous training. Remove --ps")
    if not set(flags.command) - {"--"}:
        raise ValueError("no script to run. Example: tfdist-ext tune -- tfdist-ext train train.py")
    if flags.settings is not None:
        raise ValueError("`tune` chooses the settings. Remove --settings from the `train` command")
    return flags


def _workers_of_train(flags: argparse.Namespace, num_workers: int | None) -> int | None:
    """Returns the number of workers to tune for, given the flags of `train` and the value of --workers."""
    of_train = given(flags.workers)
    if ssh_request.has_hosts(flags) and (of_train, num_workers) != (None, None):
        raise ValueError(
            "on hosts, `tune` takes the number of workers after each name, as in --hosts one:2,two:2. Remove --workers"
        )
    if of_train is not None and num_workers not in (None, of_train + flags.chief):
        raise ValueError("`tune` and `train` have different --workers. Remove one of them")
    return num_workers if of_train is None else of_train + flags.chief


def _check_output(path: pathlib.Path) -> None:
    if (
        path.is_dir()
        or not path.parent.is_dir()
        or not os.access(path if path.exists() else path.parent, os.W_OK)
    ):
        raise ValueError(
            f"cannot write to {path}. Pass --output with a file in an existing, writable directory"
        )
    if path.is_file() and path.stat().st_size:
        try:
            settings_file.read(path)
        except ValueError:
            raise ValueError(
                f"{path} exists and is not a valid settings file. Delete it, or pass --output"
            ) from None


def _write(path: pathlib.Path, tuned: settings_file.Tuned, command: Sequence[str]) -> int:
    try:
        settings_file.write(path, tuned)
    except OSError as error:
        say(f"cannot write to {path}: {error.strerror}. The choice was {tuned.settings}")
        return 1
    of_train, flag = _arguments_of_train(command), ["--settings", str(path)]
    use = ["run", *flag, "--", *command] if of_train is None else ["train", *flag, *of_train]
    say(f"wrote {path}. Use it with: {shlex.join(['tfdist-ext', *use])}")
    return 0


class _Trials:
    """Runs trials and shows their progress: a line for each, with a running clock on a terminal."""

    def __init__(self, command: PythonCommand, seconds: float, max_seconds: float, hosts: SshHosts | None):
        if not 0 < seconds < max_seconds < float("inf"):
            raise ValueError(
                f"--seconds must be above 0 and below a finite --max-seconds; received {seconds:g} and {max_seconds:g}"
            )
        self._command, self._seconds, self._max_seconds = command, seconds, max_seconds
        self._started_at, self._count = time.monotonic(), 0
        self._start, self.num_hosts = (hosts.start, len(hosts.slots)) if hosts else (start_locally, 1)

    def run(self, settings: Settings, timeout_seconds: float) -> Measurement | Failure:
        self._count += 1
        name = f"trial {self._count}: {table.label(settings, self.num_hosts)}"
        try:
            result = run_trial(
                self._command, settings, seconds=self._seconds, timeout_seconds=timeout_seconds,
                on_wait=lambda: self._show(f"{self._elapsed()} {name} ..."), start=self._start,
            )  # fmt: skip
        finally:
            self._show("")
        outcome = "failed" if isinstance(result, Failure) else f"{result.rate:,.1f} examples/s"
        say(f"{self._elapsed()} {name}: {outcome}")
        return result

    def _elapsed(self) -> str:
        return f"{time.monotonic() - self._started_at:3.0f}/{self._max_seconds:g} s"

    def _show(self, text: str) -> None:
        with contextlib.suppress(OSError):
            if sys.stderr.isatty():
                sys.stderr.write(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}")
                sys.stderr.flush()


class _Stopped(BaseException):
    def __init__(self, signum: int):
        self.signum = signal.Signals(signum)


@contextlib.contextmanager
def _raising_on_signals() -> Iterator[None]:
    """Turns the first signal into an exception, and ignores further ones while the trial is cleaned up."""

    def stop(signum: int, frame: FrameType | None) -> None:
        for one in previous:
            signal.signal(one, signal.SIG_IGN)
        raise _Stopped(signum)

    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    previous = {one: signal.getsignal(one) for one in signals if signal.getsignal(one) is not signal.SIG_IGN}
    try:
        for one in previous:
            signal.signal(one, stop)
        yield
    finally:
        for one, handler in previous.items():
            signal.signal(one, handler)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext tune",
        usage="tfdist-ext tune [flags] -- (python | tfdist-ext train) SCRIPT [ARGUMENTS]",
        description="Finds the fastest CPU or GPU settings for a training script, here or on several hosts.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "--output",
        type=pathlib.Path,
        default="tuned.json",
        metavar="FILE",
        help="settings file (default tuned.json)",
    )
    add(
        "--workers",
        type=up_to(MAX_TASKS_PER_HOST),
        metavar="N",
        help="tune for this many workers (default: the fastest number)",
    )
    add(
        "--seconds", type=float, default=3.0, metavar="S", help="seconds to measure in each trial (default 3)"
    )
    add(
        "--max-seconds",
        type=float,
        default=600.0,
        metavar="S",
        help="time limit of the whole search, in seconds (default 600)",
    )
    return parser
