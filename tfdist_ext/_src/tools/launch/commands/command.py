"""Which subcommand does `tfdist-ext` run?

Flags are argparse's, not absl's: absl has one set of flags for a whole process and no subcommands, so that
`tfdist-ext run --help` would list every flag of every module. A subcommand's module is imported only when
it is called, which keeps `--help` fast.
"""

from __future__ import annotations

import difflib
import importlib
import sys
from collections.abc import Sequence

from tfdist_ext._src.base import errors, operating_system, package

_LAUNCH = "tfdist_ext._src.tools.launch"
# Name, the folder that has the module of that name, one line of help.
_SUBCOMMANDS = (
    ("demo", "demo", "train on one device, then on two workers, and compare the results"),
    ("train", "commands", "distribute a plain Keras script: tfdist-ext train train.py"),
    ("run", "commands", "start a script that creates a strategy: tfdist-ext run -- python train.py"),
    ("jobs", "commands", "list, follow, stop, fetch and remove the jobs on other hosts"),
    ("tune", "commands", "find the fastest CPU or GPU settings for `train`, `run` and `manifest`"),
    ("manifest", "commands", "generate a Kubernetes or Slurm job that runs a script on multiple hosts"),
    ("report", "commands", "report a run's time breakdown, stragglers and cost"),
    ("top", "commands", "monitor the throughput and status of a running job"),
    ("doctor", "checks", "check the installation and TF_CONFIG, and suggest fixes"),
    ("selftest", "checks", "check a cluster's devices, bandwidth, results and checkpoints"),
    ("inspect", "commands", "list the checkpoints in a directory; --verify reads them"),
)


def main(argv: Sequence[str] | None = None) -> int:
    """Runs `tfdist-ext`.

    Args:
        argv: Arguments after the program's name; None takes them from the process.

    Returns:
        The exit code.
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        (sys.stdout if arguments else sys.stderr).write(_help())
        return 0 if arguments else 2
    name, *rest = arguments
    if name in ("--version", "version"):
        sys.stdout.write(f"tfdist-ext {package.VERSION}\n")
        return 0
    modules = {known: f"{_LAUNCH}.{folder}.{known}" for known, folder, _ in _SUBCOMMANDS}
    if name not in modules:
        close = difflib.get_close_matches(name, modules, n=1)
        hint = f" Did you mean {close[0]!r}?" if close else ""
        sys.stderr.write(f"tfdist-ext: unknown subcommand {name!r}.{hint}\n\n{_help()}")
        return 2
    if name in ("demo", "jobs", "run", "selftest", "train", "tune"):
        try:
            operating_system.require_posix()
        except errors.TfdistError as error:
            sys.stderr.write(f"tfdist-ext: {error}\n")
            return 2
    return importlib.import_module(modules[name]).main(rest)


def _help() -> str:
    lines = [f"  {name:<8} {text}" for name, _, text in _SUBCOMMANDS]
    return (
        "usage: tfdist-ext SUBCOMMAND [flags]\n\n"
        "Multi-worker Keras training that equals the single-device run.\n\n"
        "subcommands:\n" + "\n".join(lines) + "\n\n"
        "`tfdist-ext SUBCOMMAND --help` lists its flags; `tfdist-ext --version` prints the version.\n"
    )
