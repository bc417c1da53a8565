"""Compares `DynamicEmbedding` with hashing at equal memory, by running the daily job on one device."""

import argparse
import contextlib
import dataclasses
import tempfile
import warnings
from collections.abc import Sequence

import tensorflow as tf

from examples.click_ranking import quality
from examples.click_ranking.criteo.daily import drift, journal, tasks
from examples.click_ranking.criteo.daily.model import EMBEDDING_WIDTH, Table
from tfdist_ext._src.sharding.dynamic import index

# A float32 row and its Adagrad accumulator.
_ROW_BYTES = 2 * 4 * EMBEDDING_WIDTH


def num_bytes(table: Table) -> int:
    """Returns the memory of a table, its optimizer slots and its ID maps."""
    if table.min_count is None:
        return table.rows * _ROW_BYTES
    num_maps = 1 + (table.min_count > 1)
    return table.rows * _ROW_BYTES + num_maps * (24 * table.rows + index.num_bytes(table.rows))


def _run(options: argparse.Namespace, label: str, capacity: int, min_count: int | None) -> tuple[str, int]:
    """Trains on all days, and returns a line of results and the memory of the last day's tables."""
    with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(None):
        changed = {"directory": directory, "capacity": capacity, "min_count": min_count}
        tasks.train(tf.distribute.get_strategy(), argparse.Namespace(**vars(options) | changed))
        days = journal.read(directory)
    last = days[-1]
    tables = [
        dataclasses.replace(table, rows=last.statistics[table.name]["capacity"]) if min_count else table
        for table in last.tables
    ]
    memory = sum(map(num_bytes, tables))
    aucs = [day.auc for day in days[1:]]
    return _line(label, sum(table.rows for table in tables), f"{memory / 1e6:.2f}", aucs), memory


def _line(label: str, rows: int | str, megabytes: str, aucs: Sequence[float]) -> str:
    return f"{label:20}{rows:>8}{megabytes:>7}" + "".join(f"{auc:8.4f}" for auc in aucs)


def main() -> None:
    """Prints the AUC of each model on the day after it was trained."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--capacities", type=int, nargs="+", default=[25_000, 100_000], help="one per memory budget")
    add("--min-count", type=int, default=2, help="steps that must contain an ID before it gets a row")
    add("--num-days", type=int, default=5, help="generated days")
    add("--examples", type=int, default=100_000, help="generated examples per day")
    add("--batch-size", type=int, default=1024, help="examples per step")
    parser.set_defaults(save_every=10_000, kill_at_step=None, forget=None)
    options = parser.parse_args()
    if options.num_days < drift.FIRST_DAY_OF_C26:
        parser.error(f"--num-days must be at least {drift.FIRST_DAY_OF_C26}, when all columns have a table")
    warnings.filterwarnings("ignore", "Your input ran out of data")
    held_out = range(2, options.num_days + 1)
    lines = [_line("", "rows", "MB", []) + "".join(f"{f'day {day}':>8}" for day in held_out)]
    with tempfile.TemporaryDirectory() as directory:
        options.days = drift.generate(directory, options.num_days, options.examples)
        for capacity in options.capacities:
            line, memory = _run(options, "DynamicEmbedding", capacity, options.min_count)
            lines += [line, _run(options, "hashing", memory // _ROW_BYTES, None)[0]]
    samples = (drift.sample(day, options.examples) for day in held_out)
    best = [quality.area_under_curve(logits, columns[0]) for columns, logits in samples]
    print(*lines, _line("true probabilities", "", "", best), sep="\n")


if __name__ == "__main__":
    main()
