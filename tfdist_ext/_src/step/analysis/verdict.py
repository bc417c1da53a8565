"""The result of the analysis: how to combine what the replicas compute."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Hashable

from tfdist_ext._src.step.analysis.draw_plan import DrawPlan


class Kind(enum.Enum):
    """How the results on parts of a batch combine into the result on the whole batch."""

    ROWS = "concatenated"
    MEAN = "averaged, weighted by the number of examples"
    SUM = "summed"
    NEITHER = "not decomposable over examples"
    IMPURE = "not a function of its arguments alone"


@dataclasses.dataclass(frozen=True)
class Adjustment:
    """A change to the result of one call. Every adjustment is the identity on a single device.

    Attributes:
        source_degree: 0 if the call returns a mean over examples, 1 if it returns a sum.
        degree: The degree that the result is rescaled to, by a power of the replica's share of the batch.
        is_global: Whether the result is reduced across replicas.
    """

    source_degree: int
    degree: int
    is_global: bool


@dataclasses.dataclass(frozen=True)
class SplitCall:
    """A call of a layer that runs on a replica's rows of the global batch.

    Attributes:
        inputs: The number of rows per example of each argument that is sliced, by key.
        outputs: The same for each result that is gathered.
    """

    inputs: dict[Hashable, int]
    outputs: dict[Hashable, int]

    def common_with(self, other: SplitCall) -> SplitCall | None:
        """Returns what also holds for the same call with another batch size, or None if nothing is left to split."""
        inputs = {key: rows for key, rows in self.inputs.items() if other.inputs.get(key) == rows}
        outputs = {key: rows for key, rows in self.outputs.items() if other.outputs.get(key) == rows}
        return SplitCall(inputs, outputs) if inputs and outputs else None


@dataclasses.dataclass
class Verdict:
    """How to run a step on parts of a batch. The default describes a step that consists of Keras' own code.

    Attributes:
        applications: The kind of each application of gradients.
        updates: By `id` of an assigned variable: "sum" of the changes, "add" the new values, "mean" or "same".
        logs: The kind of each logged tensor that is not a metric's result.
        adjustments: Calls whose result is adjusted.
        unweighted: Calls of losses and metrics whose arguments are not the local batch, which therefore run as written.
        summed_metrics: Calls that pass a sum over examples to a `Mean` or a `Sum`.
        gathered: Method calls whose arguments are gathered, with the keys of the tensors that they use.
        split: If every replica runs the step on the global batch, the calls of layers that it runs on its own rows.
        draws: The position of the examples in each random draw, if it is known.
        shared_seeds: Otherwise, the calls of a `SeedGenerator` that give all replicas the seed of one device.
        broadcasts: Other random draws, whose result on the first replica is sent to all.
        counts: How often each location was reached, to verify that the step runs as it was analyzed.
        assigned_in_place: `id`s of variables that the step assigns and then trains.
        assigned_in_loops: `id`s of variables that it assigns in a loop or a nested function.
        applies_in_place: Whether gradients must be applied inside the step instead of after it.
        coupling: Why the step needs the whole batch on one replica, or None.
        remedy: What the user can do about that, if it is known.
        is_inconclusive: Whether the analysis could not decide. Without a coupling, only the step check can.
        is_approximate: Whether logs or assigned variables are averaged although they are not means.
        needs_static_shapes: Whether the step fails, or takes another path, for an unknown batch size.
        branches_on_static_shapes: Whether it takes another path.
        distorts_by_static_size: Whether it runs `RandomElasticTransform`, which treats all images alike without one.
        writes_tables: Whether the step modifies a lookup table, which every worker must then do.
        writes_variables: Whether it changes a `tf.Variable` or an iterator, which every replica must then do.
        advances_iterators: Whether it takes elements from an iterator, which cannot be undone.
        declared: The reduction that the user declared.
        is_analyzed: Whether the step was analyzed or declared.
        is_custom_step: Whether the step or `compute_loss` is user-defined.
        has_custom_terms: Whether a loss or a log has a term that no Keras loss reduced.
        gathers_explicitly: Whether the step calls `all_gather`.
        has_custom_exchanges: Whether it calls a collective, or normalizes a batch whose examples are not on axis 0.
        may_assume_even_parts: Whether it calls a collective of the replica context, or that is unknown.
        may_use_static_size: Whether nothing has shown that a declared step works without a static batch size.
    """

    applications: list[Kind] = dataclasses.field(default_factory=list)
    updates: dict[int, str] = dataclasses.field(default_factory=dict)
    logs: list[Kind] = dataclasses.field(default_factory=list)
    adjustments: dict[Hashable, Adjustment] = dataclasses.field(default_factory=dict)
    unweighted: set[Hashable] = dataclasses.field(default_factory=set)
    summed_metrics: set[Hashable] = dataclasses.field(default_factory=set)
    gathered: dict[Hashable, list[Hashable]] = dataclasses.field(default_factory=dict)
    split: dict[Hashable, SplitCall] = dataclasses.field(default_factory=dict)
    draws: DrawPlan | None = None
    shared_seeds: set[Hashable] = dataclasses.field(default_factory=set)
    broadcasts: set[Hashable] = dataclasses.field(default_factory=set)
    counts: dict[Hashable, int] = dataclasses.field(default_factory=dict)
    assigned_in_place: set[int] = dataclasses.field(default_factory=set)
    assigned_in_loops: set[int] = dataclasses.field(default_factory=set)
    applies_in_place: bool = False
    coupling: str | None = None
    remedy: str | None = None
    is_inconclusive: bool = False
    is_approximate: bool = False
    needs_static_shapes: bool = False
    branches_on_static_shapes: bool = False
    distorts_by_static_size: bool = False
    writes_tables: bool = False
    writes_variables: bool = False
    advances_iterators: bool = False
    declared: Kind | None = None
    is_analyzed: bool = False
    is_custom_step: bool = False
    has_custom_terms: bool = False
    gathers_explicitly: bool = False
    has_custom_exchanges: bool = False
    may_assume_even_parts: bool = False
    may_use_static_size: bool = False

    @property
    def needs_whole_batch(self) -> bool:
        """Whether one replica must compute the whole batch."""
        return self.coupling is not None

    @property
    def takes_any_size(self) -> bool:
        """Whether the step is known to compute the same without a static batch size."""
        return not (self.needs_static_shapes or self.is_inconclusive or self.may_use_static_size)

    @property
    def communicates(self) -> bool:
        """Whether following the verdict takes collectives."""
        is_global = any(adjustment.is_global for adjustment in self.adjustments.values())
        return is_global or bool(self.gathered or self.split or self.broadcasts)

    @property
    def needs_others(self) -> bool:
        """Whether a replica needs data or batch sizes from the others."""
        return bool(self.coupling or self.adjustments or self.communicates or len(set(self.applications)) > 1)

    @property
    def is_all_sums(self) -> bool:
        """Whether every loss is a sum over examples."""
        return self.declared is Kind.SUM or set(self.applications) == {Kind.SUM}

    def has_only_rows(self, kind: Kind) -> bool:
        """Returns whether a function of some kind computes each example's result from that example alone."""
        return kind is Kind.ROWS and not self.needs_others

    def is_sum(self, application: int) -> bool:
        """Returns whether the loss of an application of gradients is a sum over examples."""
        return application < len(self.applications) and self.applications[application] is Kind.SUM

    def kind_of_log(self, index: int) -> Kind | None:
        """Returns the kind of a logged tensor, or None if it is not known."""
        if self.declared is Kind.SUM:
            return Kind.SUM
        return self.logs[index] if index < len(self.logs) else None

    def on_whole_batch(
        self, coupling: str, is_inconclusive: bool = False, remedy: str | None = None
    ) -> Verdict:
        """Returns the verdict for running the same step on one replica."""
        return Verdict(
            assigned_in_place=self.assigned_in_place,
            assigned_in_loops=self.assigned_in_loops,
            applies_in_place=self.applies_in_place,
            coupling=coupling,
            remedy=remedy,
            is_inconclusive=is_inconclusive,
            needs_static_shapes=self.needs_static_shapes,
            writes_tables=self.writes_tables,
            writes_variables=self.writes_variables,
            advances_iterators=self.advances_iterators,
            is_analyzed=True,
            gathers_explicitly=self.gathers_explicitly,
        )
