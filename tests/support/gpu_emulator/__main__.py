"""Runs a command on a host with emulated GPUs: `python -m tests.support.gpu_emulator [--numerics] N COMMAND...`."""

import argparse
import os
import signal
import subprocess
import sys

from tests.support import gpu_emulator as emulator


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.gpu_emulator", description=__doc__)
    parser.add_argument(
        "--numerics", action="store_true", help="use TensorFloat-32 and unordered atomic updates"
    )
    parser.add_argument("num_gpus", type=int, help="number of GPUs of the host")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="without one, the emulator is only built")
    arguments = parser.parse_args()
    if reason := emulator.why_not():
        sys.exit(reason)
    with emulator.host(arguments.num_gpus, numerics=arguments.numerics) as variables:
        if not arguments.command:
            return 0
        # Machines without GPUs often hide them all.
        if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
            del os.environ["CUDA_VISIBLE_DEVICES"]
        with subprocess.Popen(arguments.command, env=os.environ | variables) as process:
            signal.signal(signal.SIGTERM, lambda number, frame: process.send_signal(number))
            # The terminal sends this one to the command too.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


if __name__ == "__main__":
    sys.exit(main())
