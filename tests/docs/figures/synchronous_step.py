"""One step of two synchronous workers: SGD on the mean squared error of `w * x` against `3 * x`."""

import numpy as np

from tests.docs.figures.canvas import BLUE, GRAY, GREEN, ORANGE, Canvas

BATCH, WEIGHT, LEARNING_RATE = np.array([1, 2, 3, 4]), 1.0, 0.01


def _gradient(x):
    return np.sum(2 * (WEIGHT * x - 3 * x) * x) / len(BATCH)


def write(path):
    canvas = Canvas(330)
    for x, title in zip(
        [60, 225, 375, 520, 668], ["Global batch", "Divide", "Compute", "All-reduce", "Update"], strict=True
    ):
        canvas.text(x, 22, title, 14, bold=True)
    parts = np.array_split(BATCH, 2)
    total = sum(map(_gradient, parts))
    assert total == _gradient(BATCH)
    for worker, (part, color) in enumerate(zip(parts, [BLUE, ORANGE], strict=True)):
        y = 44 + 124 * worker
        canvas.box(160, y, 580, 112, edge="none")
        canvas.text(170, y + 15, f"worker:{worker}", bold=True, ha="left")
        for row, value in enumerate(part):
            canvas.box(25, 102 + 60 * worker + 30 * row, 70, 30, color, f"x = {value}")
            canvas.box(190, y + 34 + 30 * row, 70, 30, color, f"x = {value}")
        canvas.arrow((95, 132 + 60 * worker), (190, y + 64))
        canvas.box(310, y + 34, 130, 60, color, f"w = {WEIGHT:g}\ngradient = {_gradient(part):g}")
        canvas.box(606, y + 34, 124, 60, GREEN, f"w = {WEIGHT - LEARNING_RATE * total:g}")
        for start, end in [(260, 310), (440, 478), (562, 606)]:
            canvas.arrow((start, y + 64), (end, y + 64))
    canvas.box(478, 78, 84, 184, "white", f"sum\n= {total:g}")
    note = (
        "Each worker divides its loss by the global batch size, so the sum equals the gradient of one device.\n"
        f"Here the loss is the mean of (w·x − 3·x)², and the optimizer is SGD with a learning rate of {LEARNING_RATE}."
    )
    canvas.text(375, 305, note, 12, color=GRAY)
    canvas.save(path)
