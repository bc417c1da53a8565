"""Runs pairs of features, and writes the results to docs/guides/feature-combinations.md."""

import argparse
import itertools
import sys

from tests.conformance.combinations import page
from tests.conformance.combinations.cells import Cells
from tests.conformance.combinations.features import COLUMNS, ROWS, job_of
from tfdist_ext.testing import WorkerPool


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, metavar="LABEL")
    parser.add_argument("--columns", nargs="+", choices=COLUMNS, default=COLUMNS, metavar="LABEL")
    parser.add_argument("--missing", action="store_true", help="run only the cells that have no result")
    options = parser.parse_args()
    table, num_failures = page.read(), 0
    with WorkerPool() as pool, Cells(pool) as cells:
        for row, column in itertools.product(options.rows, options.columns):
            if options.missing and table.get((row, column), "?") != "?":
                continue
            job = job_of(row, column)
            try:
                table[row, column] = cells.result(job)
                detail = cells.errors.get(job, "")
            except Exception as error:
                table[row, column], detail, num_failures = "?", error, num_failures + 1
            print(f"{row} / {column}: {table[row, column]} {detail}", flush=True)
            page.write(table)
    sys.exit(f"{num_failures} cells neither work nor are rejected." if num_failures else 0)


if __name__ == "__main__":
    main()
