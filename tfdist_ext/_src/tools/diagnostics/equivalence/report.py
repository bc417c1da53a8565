"""The result of `check_equivalence`, and its text."""

from __future__ import annotations

import dataclasses

BATCH_NORMALIZATION = "BatchNormalization"
RANDOM_DRAWS = "random draws"
LOSS_REDUCTION = "loss reduction"
SPARSE_UPDATES = "sparse updates"
LOSSY_TRANSFER = "lossy transfer"
STATE_AGGREGATION = "state aggregation"
NON_FINITE = "non-finite values"

_ADVICE = {
    BATCH_NORMALIZATION: "Each replica normalizes with the statistics of its own examples. Remove "
    "`match_single_device=False`, or use LayerNormalization.",
    RANDOM_DRAWS: "The step draws random numbers that this strategy cannot match to one device, for example with "
    "`tf.random` without a global seed or under XLA. This is normally harmless, but can hide "
    "other causes: use `keras.random` with a `SeedGenerator` for the whole batch, or disable the noise, and check "
    "again. A TPU draws other numbers than the CPU, so disable the noise there.",
    LOSS_REDUCTION: "The loss or its gradients depend on how the batch is split. Write the loss as for one device, "
    "without scaling by the number of replicas, and verify any `tfdist_ext.batch.reduction` declaration. On a TPU, "
    "also remove `match_single_device=False`.",
    SPARSE_UPDATES: "Gradients of repeated embedding IDs are summed before the update, and `lazy` tables skip unused "
    "rows. Single-device Keras does neither. Remove `match_single_device=False`, pass `lazy=False` to the table "
    "and do not shard it on parameter servers, or check again with plain SGD.",
    LOSSY_TRANSFER: "`compression` or `transfer_dtype` changes the gradients. Check again without it.",
    STATE_AGGREGATION: "The weight updates agree, but a log or non-trainable variable is combined differently across "
    "replicas. Track sums and counts in a Keras metric.",
    NON_FINITE: "Training produced NaN or infinity. Look for a division by zero, also on a replica with few examples.",
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Difference:
    """A variable or log whose distributed value differs from the single-device value.

    Attributes:
        step: The compared step, from 1.
        kind: "variable" or "log".
        name: The variable's path or the log's key.
        expected: The single-device value of the element that differs most; NaN if the shapes differ.
        actual: The distributed value of that element.
        tolerance: The largest absolute difference that counts as rounding.
    """

    step: int
    kind: str
    name: str
    expected: float
    actual: float
    tolerance: float

    def __str__(self) -> str:
        return (
            f"{self.kind} `{self.name}` is {self.actual:.8g}, and {self.expected:.8g} on one device "
            f"(tolerance {self.tolerance:.2g})"
        )


@dataclasses.dataclass(frozen=True, kw_only=True)
class EquivalenceReport:
    """The findings of `check_equivalence`; print it for an explanation.

    Attributes:
        num_steps: The number of steps that were compared.
        differences: All differences of the first step that has any, variables before logs.
        likely_causes: Any of "loss reduction", "BatchNormalization", "random draws", "sparse updates",
            "lossy transfer", "state aggregation" and "non-finite values". Empty if nothing differs.
        examples_read_once: Whether one distributed epoch read each example exactly once; None if undetermined.
        input_summary: The example counts, or the reason why they are undetermined.
        notes: What the check did not cover.
    """

    num_steps: int
    differences: tuple[Difference, ...]
    likely_causes: tuple[str, ...]
    examples_read_once: bool | None
    input_summary: str
    notes: tuple[str, ...] = ()

    @property
    def is_equivalent(self) -> bool:
        """True if no value differs and no example was found to be skipped or repeated; also `bool(report)`."""
        return not self.differences and self.examples_read_once is not False

    @property
    def first_difference(self) -> Difference | None:
        """The first variable or log that differs, or None."""
        return self.differences[0] if self.differences else None

    def __bool__(self) -> bool:
        return self.is_equivalent

    def __str__(self) -> str:
        lines = [f"{'Equivalent' if self else 'NOT equivalent'} to one device."]
        if not self.differences:
            lines.append(f"All variables and logs agree in {self.num_steps} step(s).")
        for kind in ("variable", "log"):
            lines += [f"Step {one.step}: {one}." for one in self.differences if one.kind == kind][:1]
        lines += [f"Likely cause: {cause}. {_ADVICE[cause]}" for cause in self.likely_causes]
        return "\n".join([*lines, f"Input: {self.input_summary}", *self.notes])
