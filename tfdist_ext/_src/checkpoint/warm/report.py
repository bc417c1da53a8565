"""Describes the result of a warm start."""

from __future__ import annotations

import dataclasses

from tfdist_ext._src.checkpoint.tensors.names import listing


@dataclasses.dataclass(frozen=True, kw_only=True)
class WarmStartReport:
    """What `warm_start` did with each variable. `str(report)` is the summary that it logs.

    Variables have names such as "tower/hidden/kernel", and their slots such as "tower/hidden/kernel/momentum".

    Attributes:
        step: The step of the checkpoint.
        loaded: The variables that were loaded completely.
        resized: For each table of which the common rows were loaded, the number of rows in the checkpoint and in the
            model.
        initialized: For each variable that keeps its value, the reason.
        unused: The weights in the checkpoint that were not loaded.
        warnings: What could not be verified, such as unnamed layers that were matched in order.
    """

    step: int
    loaded: tuple[str, ...]
    resized: dict[str, tuple[int, int]]
    initialized: dict[str, str]
    unused: tuple[str, ...]
    warnings: tuple[str, ...]

    def __str__(self) -> str:
        sections = {
            "Loaded": self.loaded,
            "Resized": [f"{name} ({old} to {new} rows)" for name, (old, new) in self.resized.items()],
            "Left initialized": [f"{name} ({reason})" for name, reason in self.initialized.items()],
            "Unused in the checkpoint": self.unused,
        }
        lines = [f"{title} ({len(items)}): {listing(items)}" for title, items in sections.items() if items]
        return "\n  ".join([f"Warm start from step {self.step}.", *lines, *self.warnings])
