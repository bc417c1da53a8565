"""A lookup in a table that is divided between two synchronous workers, with the package's layout of rows."""

import numpy as np

from tests.docs.figures.canvas import BLUE, GRAY, ORANGE, Canvas
from tfdist_ext._src.sharding.layout import RowLayout

NUM_ROWS, BATCHES, COLORS = 16, ([2, 9, 14, 9], [13, 6, 0, 6]), (BLUE, ORANGE)


def write(path):
    owners, _ = RowLayout.interleaved(NUM_ROWS, 2).locate(np.arange(NUM_ROWS))
    canvas = Canvas(400)
    for worker, (x, batch) in enumerate(zip([12, 508], BATCHES, strict=True)):
        canvas.box(x, 12, 230, 340, edge="none")
        canvas.text(x + 115, 32, f"worker:{worker}", 15, bold=True)
        canvas.text(x + 115, 60, "IDs in its batch", 12)
        for index, row in enumerate(batch):
            canvas.box(x + 35 + 40 * index, 74, 40, 30, COLORS[owners[row]], str(row))
        canvas.text(x + 115, 132, "Its rows of the table", 12)
        for index, row in enumerate(np.flatnonzero(owners == worker)):
            is_used = any(row in ids for ids in BATCHES)
            canvas.box(
                x + 35, 146 + 24 * index, 160, 24, COLORS[worker] if is_used else "white", f"row {row}"
            )

        remote = ", ".join(str(row) for row in sorted(set(batch)) if owners[row] != worker)
        y, ends = 34 + 172 * worker, [242, 508][:: 1 - 2 * worker]
        canvas.text(375, y, f"The lookup of worker:{worker}", bold=True)
        for index, label in enumerate(
            [f"1. IDs {remote}", f"2. Rows {remote}", "3. Gradients of these rows"]
        ):
            start, end = ends[::-1] if index == 1 else ends
            canvas.text(375, y + 28 + 38 * index, label)
            canvas.arrow((start, y + 41 + 38 * index), (end, y + 41 + 38 * index))
    note = "The color of an ID shows its owner. A repeated ID is sent once, and the white rows stay where they are."
    canvas.text(375, 376, note, 12, color=GRAY)
    canvas.save(path)
