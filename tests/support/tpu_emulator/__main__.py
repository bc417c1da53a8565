"""Runs a command on a host with an emulated TPU: `python -m tests.support.tpu_emulator --cores N -- COMMAND...`."""

import argparse
import importlib.util
import os

from tests.support import tpu_emulator as emulator

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.support.tpu_emulator", description=__doc__)
    parser.add_argument("--cores", type=int, default=8, help="number of TPU cores (default: 8)")
    parser.add_argument("command", nargs="+")
    arguments = parser.parse_args()
    if importlib.util.find_spec("jaxlib") is None:
        parser.error(
            "the emulator needs jaxlib. Run `pip install -c constraints.txt jaxlib` in the checkout."
        )
    os.execvpe(arguments.command[0], arguments.command, os.environ | emulator.environment(arguments.cores))
