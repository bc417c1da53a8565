"""Analyzes the recent steps of the running process."""

from __future__ import annotations

from tfdist_ext._src.cluster.run_records.analysis import split, stragglers
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler
from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER


def time_split() -> split.TimeSplit:
    """Returns the mean time of recent steps by phase.

    Runs on: any synchronous worker, for its own steps; with parameter servers the chief, for all workers.

    Returns:
        A `TimeSplit` over the last minutes of training, which prints as a table.

    Example:
        >>> print(time_split())                         # After model.fit(...)      # doctest: +SKIP
        ms/step    steps  input  compute  communication  apply  other  hidden  between
        worker:0     900   0.21     4.02           0.35   0.41   0.08    0.00     0.31
    """
    run = Run.of(LISTENER.so_far())
    return split.split_of(run.kind, run.windows)


def find_stragglers() -> list[Straggler]:
    """Returns the workers that were slow in the last minutes.

    Runs on: the chief, with parameter servers. Synchronous workers see only their own steps; `tfdist-ext report`
    compares their records.

    Returns:
        The stragglers, largest delay first; an empty list if all workers are about equally fast.
    """
    return stragglers.stragglers(Run.of(LISTENER.so_far()))
