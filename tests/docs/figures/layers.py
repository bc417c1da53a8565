"""The layers of the source, as `pyproject.toml` orders them, with the folders of each."""

import tomllib

from tests.docs.figures.canvas import BLUE, GRAY, GREEN, Canvas
from tests.docs.pages import ROOT

_LEFT, _WIDTH, _ROW = 40, 700, 52


def write(path):
    levels = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"][0][
        "layers"
    ]
    height = _ROW * (len(levels) + 1) + 12
    canvas = Canvas(height)
    canvas.box(_LEFT, 10, _WIDTH, _ROW - 8, GREEN, "Public modules: imports and __all__")
    for row, level in enumerate(levels, 1):
        names, y = level.split(" | "), 10 + _ROW * row
        width = (_WIDTH + 8) / len(names) - 8
        for column, name in enumerate(names):
            x = _LEFT + (width + 8) * column
            folders = sorted(
                one.parent.name for one in (ROOT / "tfdist_ext/_src" / name).glob("*/__init__.py")
            )
            shown = folders if len(", ".join(folders)) * 6 < width else [*folders[:4], "..."]
            canvas.box(x, y, width, _ROW - 8, BLUE)
            canvas.text(x + width / 2, y + 14, name, 13, bold=True, code=True)
            canvas.text(x + width / 2, y + 32, ", ".join(shown), 11, color=GRAY)
    canvas.arrow((28, 10), (28, height - 10))
    canvas.text(14, height / 2, "may import", 12, rotation=90)
    canvas.save(path)
