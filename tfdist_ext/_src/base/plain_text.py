"""Formats tables and sizes for messages and reports."""

from __future__ import annotations

from collections.abc import Sequence


def table(rows: Sequence[Sequence[str]], sides: str = "<") -> list[str]:
    """Returns the lines of a table.

    Args:
        rows: The cells.
        sides: `<` or `>` to align each column to the left or the right. The last one applies to all further columns.

    Example:
        >>> table([["task", "steps"], ["one", "7"]], "<>")
        ['task  steps', 'one       7']
    """
    # Not at the top, because the agent on a host without packages imports this module. rich's own tables take
    # about a millisecond per row, and these can have thousands.
    from rich.cells import cell_len

    widths = [max(map(cell_len, column)) for column in zip(*rows, strict=True)]
    sides = sides.ljust(len(widths), sides[-1])

    def aligned(cell: str, width: int, side: str) -> str:
        return f"{cell:{side}{width + len(cell) - cell_len(cell)}}"

    return ["  ".join(map(aligned, row, widths, sides)).rstrip() for row in rows]


def size(num_bytes: float) -> str:
    """Returns a number of bytes in binary units.

    Example:
        >>> size(1536), size(12)
        ('1.5 KiB', '12 B')
    """
    power = min((int(num_bytes).bit_length() - 1) // 10, 4)
    return f"{num_bytes / 1024**power:.1f} {'KMGT'[power - 1]}iB" if power > 0 else f"{num_bytes:.0f} B"
