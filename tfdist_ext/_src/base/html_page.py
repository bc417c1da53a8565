"""How is a report written for a browser? One page without scripts, fonts or images from elsewhere, light and dark."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Sequence

_STYLE = """
:root { color-scheme: light dark; --line: #8885; --bar: #3b82c4; --critical: #d9822b; }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 70rem; margin: 2rem auto; padding: 0 1rem; }
h1 { font-size: 1.4rem; } h2 { font-size: 1.1rem; margin-top: 2rem; }
table { border-collapse: collapse; width: 100%; font-variant-numeric: tabular-nums; }
th, td { text-align: left; padding: .25rem .6rem; border-bottom: 1px solid var(--line); overflow-wrap: anywhere; }
td.number, th.number { text-align: right; white-space: nowrap; }
svg { width: 100%; height: auto; } svg text { font: 11px system-ui, sans-serif; fill: currentColor; }
code { font-size: .92em; overflow-wrap: anywhere; } .summary { font-size: 1.05rem; }
"""


def page(title: str, style: str, parts: Iterable[str]) -> str:
    """Returns a whole page.

    Args:
        title: Its title, as text.
        style: CSS besides that of all pages.
        parts: Its body, as HTML.
    """
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        f"<title>{text(title)}</title><style>{_STYLE}{style}</style></head><body>\n"
        + "\n".join(parts)
        + "\n</body></html>\n"
    )


def text(value: object) -> str:
    """Returns a value as HTML that shows it.

    Example:
        >>> text("a < b")
        'a &lt; b'
    """
    return html.escape(str(value))


def sentence(value: object) -> str:
    """Returns a sentence as HTML; what stands between backticks is code.

    Example:
        >>> sentence("Try `a < b`.")
        'Try <code>a &lt; b</code>.'
    """
    return re.sub("`([^`]*)`", r"<code>\1</code>", text(value))


def table(head: Sequence[str], rows: Iterable[Sequence[object]], num_text: int) -> str:
    """Returns a table.

    Args:
        head: Names of the columns.
        rows: Their cells.
        num_text: So many columns are text; those after them are numbers, and end at one line.
    """

    def cells(tag: str, values: Sequence[object]) -> str:
        classes = ["" if index < num_text else ' class="number"' for index in range(len(values))]
        return "".join(
            f"<{tag}{kind}>{text(value)}</{tag}>" for kind, value in zip(classes, values, strict=True)
        )

    body = "\n".join(f"<tr>{cells('td', row)}</tr>" for row in rows)
    return f"<table><thead><tr>{cells('th', head)}</tr></thead><tbody>\n{body}\n</tbody></table>"


def bullets(lines: Iterable[object]) -> str:
    """Returns a list of sentences."""
    return "<ul>" + "".join(f"<li>{sentence(line)}</li>" for line in lines) + "</ul>"
