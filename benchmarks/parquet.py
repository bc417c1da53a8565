"""Compares the CPU time of `data.parquet` with that of the Criteo example's TSV reader, and measures its memory.

Every reader yields the same click logs: a label, 13 counts and 26 categories. The readers take turns in one process.
"""

from __future__ import annotations

import argparse
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import psutil
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import tensorflow as tf

import tfdist_ext
from benchmarks.machine import write_results
from examples.click_ranking.criteo import parquet_columns, tsv
from examples.click_ranking.criteo.columns import NAMES, NUM_CATEGORIES, NUM_COUNTS, NUM_NUMBERS
from tfdist_ext._src.data.replicas import early_split

_NUM_WORKERS = 4
_VOCABULARY = 100_000


def click_log(num_rows: int) -> pa.Table:
    """Returns examples with Zipf-distributed categories of 8 bytes, in which 5% of the features are missing."""
    random = np.random.default_rng(0)
    words = pa.array([f"{number:08x}" for number in random.integers(2**32, size=_VOCABULARY)])

    def feature(values: np.ndarray) -> pa.Array:
        return pa.array(values, mask=random.random(num_rows) < 0.05)

    counts = [feature(random.geometric(0.2, num_rows)) for _ in range(NUM_COUNTS)]
    categories = [
        words.take(feature(random.zipf(1.3, num_rows) % _VOCABULARY)) for _ in range(NUM_CATEGORIES)
    ]
    return pa.table([random.integers(2, size=num_rows), *counts, *categories], list(NAMES))


def read_parquet(path: str, batch_size: int, **options: Any) -> tf.data.Dataset:
    """Returns the columns with the dtypes and defaults of the TSV reader."""
    columns = dict.fromkeys(NAMES, tf.string) | dict.fromkeys(NAMES[:NUM_NUMBERS], tf.float32)
    return tfdist_ext.data.parquet(
        path, batch_size, columns, defaults={tf.string: "", tf.float32: 0}, **options
    )


@tf.autograph.experimental.do_not_convert
def stacked(batch: dict[str, tf.Tensor]) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns the two matrices that the TSV reader yields."""
    tensors = [batch[name] for name in NAMES]
    return tf.stack(tensors[:NUM_NUMBERS], 1), tf.stack(tensors[NUM_NUMBERS:], 1)


def readers(text: str, path: str, batch_size: int) -> dict[str, tf.data.Dataset]:
    """Returns the pipelines to compare; the first is the baseline, and the second yields the same tensors."""
    shared = early_split.plan(read_parquet(path, batch_size * _NUM_WORKERS).map(stacked), None)
    return {
        "TSV, the example's reader": tsv.read([tsv.inspect(text)], batch_size, (1, 0)),
        "data.parquet, stacked": read_parquet(path, batch_size).map(stacked),
        "data.parquet": read_parquet(path, batch_size),
        "data.parquet, shuffled": read_parquet(path, batch_size, shuffle=True),
        "Parquet with the example's checks": parquet_columns.read(
            [parquet_columns.inspect(path)], batch_size, (1, 0)
        ),
        f"data.parquet, stacked, one of {_NUM_WORKERS} workers": early_split.local_pipeline(
            shared, shared.source, [0], _NUM_WORKERS
        ),
    }


def one_pass(dataset: tf.data.Dataset) -> Callable[[], object]:
    """Returns a function that reads a dataset without converting its elements to Python."""
    count = tf.autograph.experimental.do_not_convert(lambda: dataset.reduce(0, lambda total, _: total + 1))
    return tf.function(count).get_concrete_function()


def speeds(folder: pathlib.Path, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Returns each reader's CPU time per row of the file, and its speed relative to the baseline in each round."""
    table, text, path = click_log(options.rows), str(folder / "a.tsv"), str(folder / "a.parquet")
    pq.write_table(table, path)
    pyarrow.csv.write_csv(
        table, text, pyarrow.csv.WriteOptions(include_header=False, delimiter="\t", quoting_style="none")
    )
    datasets = readers(text, path, options.batch_size)
    expected, found = (next(dataset.as_numpy_iterator()) for dataset in [*datasets.values()][:2])
    np.testing.assert_equal(found, expected)
    passes = {name: one_pass(dataset) for name, dataset in datasets.items()}
    seconds: dict[str, list[float]] = {name: [] for name in passes}
    for _ in range(1 + options.rounds):
        for name, read in passes.items():
            start = time.process_time()
            read()
            seconds[name].append(time.process_time() - start)
    baseline = np.array(next(iter(seconds.values()))[1:])
    return [
        {
            "reader": name,
            "microseconds_per_row": 1e6 * statistics.median(times[1:]) / options.rows,
            "speedups": (baseline / times[1:]).tolist(),
        }
        for name, times in seconds.items()
    ]


def memory(folder: pathlib.Path, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Returns what new processes need for one row group of `options.rows`, and for one ten times as large."""
    table, results = click_log(options.rows), []
    for factor in (1, 10):
        path, num_rows = str(folder / f"{factor}.parquet"), factor * options.rows
        pq.write_table(pa.concat_tables([table] * factor), path, row_group_size=num_rows)
        for flags in ([], ["--shuffle"]):
            command = [
                sys.executable,
                "-m",
                __spec__.name,
                f"--batch-size={options.batch_size}",
                "--memory-of",
                path,
            ]
            output = subprocess.run([*command, *flags], check=True, stdout=subprocess.PIPE, text=True).stdout
            results.append({"rows": num_rows, "shuffled": bool(flags), "growth_mib": float(output)})
    return results


def growth_mib(dataset: tf.data.Dataset) -> float:
    """Returns by how much the resident memory grows at most during a pass."""
    process = psutil.Process()
    before = process.memory_info().rss
    return (max(process.memory_info().rss for _ in dataset) - before) / 2**20


def main() -> None:
    """Runs the benchmark and prints its results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=262_144)
    parser.add_argument("--batch-size", type=int, default=512)
    parser.add_argument("--rounds", type=int, default=5, help="after one to warm up")
    parser.add_argument("--parts", nargs="+", choices=["speed", "memory"], default=["speed", "memory"])
    parser.add_argument("--json", help="file for the results")
    parser.add_argument("--memory-of", help=argparse.SUPPRESS)
    parser.add_argument("--shuffle", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.memory_of:
        print(growth_mib(read_parquet(options.memory_of, options.batch_size, shuffle=options.shuffle)))
        return
    results = []
    with tempfile.TemporaryDirectory() as folder:
        for one in speeds(pathlib.Path(folder), options) if "speed" in options.parts else ():
            ratios = one["speedups"]
            print(
                f"{one['reader']:45} {one['microseconds_per_row']:6.2f} CPU us/row, "
                f"{statistics.median(ratios):.2f} times as fast ({min(ratios):.2f} to {max(ratios):.2f})"
            )
            results.append(one)
        for one in memory(pathlib.Path(folder), options) if "memory" in options.parts else ():
            print(f"{one['rows']:9} rows{', shuffled' * one['shuffled']:10} {one['growth_mib']:5.0f} MiB")
            results.append(one)
    if options.json:
        write_results(options.json, results)


if __name__ == "__main__":
    main()
