"""Measures collectives, training and the launcher on several hosts with limited links.

    TFDIST_EXT_LAB=1 python -m benchmarks.hosts --torch-python PYTHON --plot plot.png

The hosts are network namespaces, which need root, and share this machine's cores. Only what a host sends is limited.
A delay needs Debian's vde-switch and vde-wirefilter, and the part `start` needs an sshd.
"""

from __future__ import annotations

import argparse
import copy
from collections.abc import Callable, Sequence

from benchmarks.hosts import network, simulation, start, stragglers, sums, training, uneven
from tests.support import ssh_lab
from tfdist_ext.testing import lab

# What runs each part, and its default shapes.
_PARTS: dict[str, tuple[Callable[[argparse.Namespace], None], str]] = {
    "sums": (sums.compare_with_gloo, "2 4 8 2x4 4x4"),
    "algorithms": (sums.compare_algorithms, "4 8 2x4"),
    "training": (training.compare_with_ddp, "2 4 8 2x4"),
    "ranking": (training.compare_with_torchrec, "2 2x2"),
    "defaults": (training.compare_with_unmatched, "2"),
    "copy": (training.compare_second_copy, "2"),
    "simulation": (simulation.compare_with_simulation, "6"),
    "stragglers": (stragglers.compare_policies, "6"),
    "uneven": (uneven.compare_on_uneven_hosts, "4"),
    "uneven-compute": (uneven.compare_with_computation, "2"),
    "start": (start.measure, "2 32"),
}
_WITHOUT_LINKS = {"simulation", "start", "stragglers", "uneven", "uneven-compute"}


def main(argv: Sequence[str] | None = None) -> None:
    """Prints a table for each part."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--parts", nargs="+", choices=_PARTS, default=["sums", "training", "ranking"])
    parser.add_argument("--shapes", nargs="+", type=network.Shape.parse, help=network.Shape.__doc__)
    links = list(map(network.Link.parse, ("500", "100", "100+4")))
    parser.add_argument(
        "--links", nargs="+", type=network.Link.parse, default=links, help=network.Link.__doc__
    )
    parser.add_argument(
        "--kilobytes", nargs="+", type=float, default=[256, 8192], help="sizes of all-reduces"
    )
    parser.add_argument("--ddp-buckets", nargs="*", type=float, default=[1, 2], help="sizes to try, in MB")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument(
        "--torch-python", help="an interpreter with PyTorch, and TorchRec for the part `ranking`"
    )
    parser.add_argument("--plot", help="a file for the scaling efficiency of the part `training`")
    arguments = parser.parse_args(argv)
    needs_delay = set(arguments.parts) - _WITHOUT_LINKS and any(link.delay_ms for link in arguments.links)
    if reason := lab.why_not() or (needs_delay and network.why_no_delay()):
        parser.error(reason)
    if reason := "start" in arguments.parts and ssh_lab.why_not():
        parser.error(reason)
    for part in arguments.parts:
        run, shapes = _PARTS[part]
        options = copy.copy(arguments)
        options.shapes = arguments.shapes or list(map(network.Shape.parse, shapes.split()))
        run(options)
        print()


if __name__ == "__main__":
    main()
