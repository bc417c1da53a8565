"""Boxes, arrows and text on a white page, in CSS pixels from its top left corner."""

import matplotlib
from matplotlib import figure, patches

WIDTH = 750
INK, GRAY, PALE = "#202124", "#5f6368", "#f1f3f4"
BLUE, ORANGE, GREEN, RED = "#c6dafc", "#fedfc8", "#ceead6", "#d93025"
_POINTS_PER_PIXEL = 72 / 96


class Canvas:
    def __init__(self, height):
        self.axes = figure.Figure((WIDTH / 96, height / 96)).add_axes((0, 0, 1, 1))
        self.axes.set(xlim=(0, WIDTH), ylim=(height, 0))
        self.axes.set_axis_off()

    def text(self, x, y, text, size=13, bold=False, code=False, **style):
        font = {"family": "DejaVu Sans Mono" if code else "DejaVu Sans", "weight": 700 if bold else 400}
        style = {"ha": "center", "va": "center", "color": INK, "linespacing": 1.4, **font, **style}
        self.axes.text(x, y, text, size=size * _POINTS_PER_PIXEL, **style)

    def box(self, x, y, width, height, color=PALE, text="", edge=GRAY, size=13, **style):
        self.axes.add_patch(patches.Rectangle((x, y), width, height, fc=color, ec=edge, lw=0.7, **style))
        self.text(x + width / 2, y + height / 2, text, size)

    def arrow(self, start, end, both=False):
        style = {"mutation_scale": 11, "color": INK, "lw": 1, "shrinkA": 1, "shrinkB": 1}
        self.axes.add_patch(
            patches.FancyArrowPatch(start, end, arrowstyle="<|-|>" if both else "-|>", **style)
        )

    def line(self, xs, ys, color=INK, width=1.2):
        self.axes.plot(xs, ys, color=color, lw=width, solid_capstyle="butt")

    def save(self, path):
        """Writes an SVG file whose bytes depend only on the drawing and the version of Matplotlib."""
        with matplotlib.rc_context({"svg.hashsalt": "tfdist_ext"}):
            self.axes.figure.savefig(path, facecolor="white", metadata={"Date": None, "Creator": None})
