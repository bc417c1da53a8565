"""A trace of user code that is never executed, annotated with what is known about its calls."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import functools
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import analysis_state, compat
from tfdist_ext._src.step.analysis import call_sites, values
from tfdist_ext._src.step.analysis.call_sites import Site
from tfdist_ext._src.step.analysis.index_rules import ELEMENTS
from tfdist_ext._src.step.analysis.interpreter import Annotation, Interpreter
from tfdist_ext._src.step.analysis.values import (
    Layout,
    Positions,
    Rows,
    RowSplits,
    Shared,
    Sizes,
    Unknown,
    Value,
)
from tfdist_ext._src.step.analysis.verdict import Adjustment, SplitCall, Verdict


def current() -> Trace | None:
    """Returns the trace that this thread is recording for analysis."""
    return analysis_state.active.trace


@dataclasses.dataclass
class Region:
    """A method call whose arguments can be gathered.

    Attributes:
        site: The call.
        operations: The operations that it created.
    """

    site: Hashable
    operations: set[tf.Operation]


def tensors_in(structure: object) -> list[tf.Tensor]:
    """Returns the dense, ragged and sparse tensors of a structure."""
    kinds = (tf.Tensor, tf.RaggedTensor, tf.SparseTensor)
    return [leaf for leaf in keras.tree.flatten(structure) if isinstance(leaf, kinds)]


def with_masks(structure: object) -> list[tf.Tensor]:
    """Returns the tensors of a structure and their Keras masks."""
    tensors = tensors_in(structure)
    return tensors + tensors_in([compat.keras_mask(tensor) for tensor in tensors])


def _components(tensor: tf.Tensor, layout: Layout) -> list[tuple[tf.Tensor, Value]]:
    """Returns the dense components of a batch with their values."""
    if isinstance(tensor, tf.RaggedTensor):
        inner = [(splits, RowSplits("inner")) for splits in tensor.nested_row_splits[1:]]
        return [(tensor.flat_values, ELEMENTS), (tensor.row_splits, RowSplits()), *inner]
    if isinstance(tensor, tf.SparseTensor):
        shape = Sizes((values.length_of(layout), *(Shared(factor=size) for size in tensor.shape[1:])))
        indices = Positions(ELEMENTS, layout, is_coordinates=True)
        return [(tensor.values, ELEMENTS), (tensor.indices, indices), (tensor.dense_shape, shape)]
    return [(tensor, Rows(0, layout))]


class Trace:
    """A graph under analysis.

    Annotations are recorded once, and evaluated in each pass over the graph under the adjustments chosen so far.

    Args:
        batch_size: The static batch size to trace with, or None.
        split: If the batch is the global one, the calls that run on a replica's rows.

    Attributes:
        regions: Calls whose arguments can be gathered, inner ones first.
        collectives: Names of the cross-replica operations that the code calls itself.
        chosen: The degree of each adjusted call, and whether it is global.
        degrees: The degree of each adjustable call in the current pass.
        calls: With a static batch size, the outermost calls of layers.
        num_gradients: How many calls of a tape were replaced with stand-ins.
        has_impure_functions: Whether a loss or metric function uses more than its arguments.
        has_static_functions: Whether one needs a static batch size.
        has_unclassified_functions: Whether one has arguments that the analysis does not support.
        coupled_calls: In the current pass, those of `split` that combine examples.
        seeds: The call that created each Keras seed, by `id`.
        draws: The call that created each random operation.
        noise: The `draw_layouts.Noise` of each.
        batch_wide: In the current pass, the operations whose operands are combined across replicas.
        exchanges: Those of them that are global adjustments.
        weighted_calls: In the current pass, the calls of losses and metrics that follow a verdict of their own.
        verdict: The findings of the current pass.
    """

    def __init__(self, batch_size: int | None = None, split: dict[Hashable, SplitCall] | None = None):
        self.batch_size, self.split = batch_size, split or {}
        self.has_impure_functions = self.has_static_functions = self.has_unclassified_functions = False
        self.num_gradients = 0
        self.calls: list[Any] = []
        self.coupled_calls: set[Hashable] = set()
        self.seeds: dict[int, Site | None] = {}
        self.draws: dict[tf.Operation, Site | None] = {}
        self.noise: dict[tf.Operation, Any] = {}
        self.batch_wide: set[tf.Operation | None] = set()
        self.exchanges: set[tf.Operation | None] = set()
        self.weighted_calls: set[Hashable] = set()
        self.graph = compat.FuncGraph("analysis")
        self.regions: list[Region] = []
        self.collectives: set[str] = set()
        self.chosen: dict[Hashable, tuple[int, bool]] = {}
        self.degrees: dict[Hashable, int] = {}
        self.verdict = Verdict()
        self._annotations: dict[int, list[Annotation]] = collections.defaultdict(list)
        self._annotated: list[tf.Tensor] = []  # Keeps the ids unique.
        self.interpreter = Interpreter(self._annotations)

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Records the operations and calls of this thread."""
        with self.graph.as_default(), call_sites.following(None) as self.sites:
            analysis_state.active.trace = self
            try:
                with (
                    compat.tracing_inner_functions_anew(),
                    compat.generators_without_replicas(),
                    tf.summary.record_if(False),
                ):
                    yield
            finally:
                analysis_state.active.trace = None

    def interpret(self, gathered: Sequence[Region]) -> None:
        """Runs one pass over the graph."""
        self.verdict = Verdict(gathered={r.site: [] for r in gathered}, split=self.split, is_analyzed=True)
        self.verdict.gathers_explicitly = "all_gather" in self.collectives
        self.verdict.has_custom_exchanges = bool(self.collectives - {"moments"})
        self.degrees, self.batch_wide, self.weighted_calls, self.coupled_calls = {}, set(), set(), set()
        self.exchanges = set()
        for noise in self.noise.values():
            noise.reset()
        self.interpreter = Interpreter(self._annotations, self.verdict.gathers_explicitly)
        self.interpreter.run(self.graph)

    @property
    def communicates(self) -> bool:
        """Whether replicas exchange values during the step."""
        is_global = any(is_global for _, is_global in self.chosen.values())
        return bool(self.collectives or self.verdict.gathered or self.split or is_global)

    def note_batch_wide(self) -> None:
        """Records that the operands of the current operation are combined across replicas."""
        self.batch_wide.add(self.interpreter.outermost)

    def is_in_weighted_call(self, site: Hashable) -> bool:
        """Returns whether a call is made by one of `weighted_calls`."""
        return isinstance(site, Site) and (
            site.parent in self.weighted_calls or self.is_in_weighted_call(site.parent)
        )

    def value(self, tensor: object) -> Value:
        """Returns the value of a tensor in the current pass; a ragged or sparse batch counts as `Rows`."""
        if isinstance(tensor, tf.IndexedSlices):
            return self.value(tensor.values)
        if not isinstance(tensor, (tf.RaggedTensor, tf.SparseTensor)):
            return self.interpreter.value(tensor)
        parts, expected = zip(*_components(tensor, Layout()), strict=True)
        found = tuple(map(self.value, parts))
        constants = Rows(0, dataclasses.replace(ELEMENTS.layout, is_exchangeable=True))
        if found[0] in (ELEMENTS, constants) and found[1] == expected[1]:
            return Rows()
        if all(map(values.is_constant, found)):
            return Shared()
        return values.merged_unknown(found) or Unknown(parts[0].op, is_opaque=True)

    def annotate(self, tensor: tf.Tensor, annotation: Annotation) -> tf.Tensor:
        """Overrides the value of a tensor, and returns the tensor."""
        self._annotations[id(tensor)].append(annotation)
        self._annotated.append(tensor)
        return tensor

    def define(self, tensor: tf.Tensor, value: Value) -> tf.Tensor:
        """Gives a tensor a fixed value, and returns the tensor."""
        return self.annotate(tensor, lambda _: value)

    def seed(self, site: Site | None, seed: tf.Tensor) -> tf.Tensor:
        """Returns a copy of a Keras seed, from which the draws that use it are found."""
        copy = self.define(tf.identity(seed), Shared())
        self.seeds[id(copy)] = site
        return copy

    def stand_in(self, tensor: tf.Tensor, annotation: Annotation) -> tf.Tensor:
        """Returns a copy of a tensor whose value is `annotation` of the original's value."""
        tensor = tf.convert_to_tensor(tensor)
        return self.annotate(tf.raw_ops.Snapshot(input=tensor), lambda _: annotation(self.value(tensor)))

    def batch(self, spec: tf.TypeSpec | None) -> tf.Tensor | None:
        """Returns a placeholder for one component of a replica's batch."""
        if spec is None or isinstance(spec, tf.OptionalSpec):
            return None
        if spec.shape.rank == 0:
            return tf.compat.v1.placeholder(spec.dtype, [])
        if isinstance(spec, tf.TensorSpec):
            shape = tf.TensorShape([self.batch_size]).concatenate(spec.shape[1:])
            tensor = tf.compat.v1.placeholder(spec.dtype, shape)
        else:
            tensor = tf.nest.map_structure(
                lambda part: tf.compat.v1.placeholder(part.dtype, part.shape), spec, expand_composites=True
            )
        for part, value in _components(tensor, Layout()):
            self.define(part, Shared() if self.split else value)
        return tensor

    def adjustable(self, site: Hashable, degree: int) -> Value:
        """Returns the result of a call that computes a mean or a sum, after the adjustment chosen for it."""
        target, is_global = self.chosen.get(site, (degree, False))
        self.degrees[site] = target
        if is_global or target != degree:
            self.verdict.adjustments[site] = Adjustment(degree, target, is_global)
        if is_global:
            self.note_batch_wide()
            self.exchanges.add(self.interpreter.outermost)
        return Shared(target) if is_global else values.total(target, site)

    def scalable(self, site: Hashable, tensor: tf.Tensor, value: Shared | Rows) -> Value:
        """Returns a call's result that follows the local batch size, rescaled to that of one device if requested."""
        if site not in self.chosen:
            self.degrees[site], self.interpreter.scalable[id(tensor)] = 0, site
            return value
        self.verdict.adjustments[site] = Adjustment(value.degree, 0, is_global=False)
        return dataclasses.replace(value, degree=0) if isinstance(value, Rows) else Shared()

    def requiring_global(self, site: Hashable, cause: object) -> Value:
        """Returns the result of a call that is only meaningful when it is reduced across replicas."""
        value = self.adjustable(site, 0)
        return value if isinstance(value, Shared) else values.unresolved(cause, [value])

    def layout_of(self, tensors: Sequence[tf.Tensor]) -> Layout | None:
        """Returns the layout of arguments that are batches or constants which broadcast with them, else None."""
        layouts = []
        rank = max((tensor.shape.rank or 0 for tensor in tensors), default=0)
        for tensor in tensors:
            value = self.value(tensor)
            if isinstance(value, Rows) and value.axis == value.degree == 0:
                layouts.append(value.layout)
            elif not values.is_constant(value) or (tensor.shape.rank == rank > 0 and tensor.shape[0] != 1):
                return None
            elif tensor.shape.rank == 1 and tensor.shape[0] is None:  # May hold weights for the global batch.
                return None
        try:
            return functools.reduce(Layout.aligned_with, layouts) if layouts else None
        except values.Coupled:
            return None

    def trust(
        self, inputs: object, outputs: object, is_declared: bool = False, if_blind: bool = False
    ) -> None:
        """Records that a call processes each example independently, for where the rules cannot show that.

        Args:
            inputs: Its arguments.
            outputs: Its results.
            is_declared: Whether the user says so. Constant arguments are then ignored.
            if_blind: Whether a coupling that the rules derive prevails.
        """
        arguments = tensors_in(inputs)
        passed = {id(part) for tensor in arguments for part, _ in _components(tensor, Layout())}

        def trusted(tensor: tf.Tensor, index: int, derived: Value) -> Value:
            if not isinstance(derived, Unknown) and isinstance(tensor, tf.Tensor):
                return derived
            if if_blind and isinstance(derived, Unknown) and not derived.is_opaque:
                return derived
            varying = [t for t in arguments if not (is_declared and values.is_constant(self.value(t)))]
            layout = self.layout_of(varying)
            if layout is None:
                return values.merged_unknown(map(self.value, arguments)) or derived
            return _components(tensor, layout)[index][1]

        for tensor in tensors_in(outputs):
            rank = tensor.shape.rank
            length = tensor.shape[0] if rank else None
            if rank != 0 and (length is None or (self.batch_size and length % self.batch_size == 0)):
                for index, (part, _) in enumerate(_components(tensor, Layout())):
                    if id(part) not in passed:
                        self.annotate(part, functools.partial(trusted, tensor, index))
