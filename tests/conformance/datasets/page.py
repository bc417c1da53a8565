"""What does the page about equality say of `tf.data`? Written from the tables, as the rest of it."""

import textwrap

from tests.conformance.datasets import programs
from tests.conformance.datasets.catalogue import catalogue
from tests.conformance.datasets.known import NO_SEED, NOT_RUN, REFUSED

WIDTH = 120
TITLES = {"workers": "on synchronous workers", "resumed": "when resuming"}

TEXT = """
Of the {all} public names of `tf.data`, {run} are tested alone and in pairs: on synchronous workers, on parameter
servers with a lost worker, and across a resume. Every example appears once per epoch. The order equals that of one
device if all random stages are seeded, except under `AutoShardPolicy.FILE`.
"""


def datasets_section():
    """Returns the section as Markdown, without a title."""
    counts = {"all": len(catalogue()), "run": len({name.partition(",")[0] for name in programs.RECIPES})}
    lines = [_filled(TEXT.format(**counts)), "", "These raise an error:", ""]
    for place, names in REFUSED.items():
        lines += _entries(names, f" {TITLES[place]}")
    lines += [
        _filled(f"- Unseeded random stages, when resuming. {NO_SEED}"),
        "",
        "Not run:",
        "",
        *_entries(NOT_RUN),
    ]
    return "\n".join(lines) + "\n"


def _entries(reasons, where=""):
    """Returns a line for each reason, with all names that have it."""
    together = {}
    for name, reason in reasons.items():
        together.setdefault(reason, []).append(f"`{name}`")
    return [
        _filled("- " + ", ".join(names) + (f",{where}" if where else "") + f". {reason}")
        for reason, names in together.items()
    ]


def _filled(text):
    indent = "  " if text.startswith("- ") else ""
    return textwrap.fill(
        text.strip(), WIDTH, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False
    )
