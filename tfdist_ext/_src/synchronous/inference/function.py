"""Chooses between rounds and a meeting for every batch, on all workers alike."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.data.replicas.array_batches import ArrayBatches
from tfdist_ext._src.data.replicas.distributed_dataset import DistributedDataset
from tfdist_ext._src.data.replicas.distributed_iterator import DistributedIterator
from tfdist_ext._src.data.replicas.whole_batches import WholePass
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import python_state
from tfdist_ext._src.step.loop import batch_hooks
from tfdist_ext._src.step.loop.epochs import Epochs, Execution
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.synchronous.inference.local_step import LocalStep
from tfdist_ext._src.synchronous.inference.results import Metrics, Predictions, Results
from tfdist_ext._src.synchronous.inference.rounds import Round, Rounds
from tfdist_ext._src.synchronous.inference.sources import (
    ArraySource,
    PipelineSource,
    Source,
    WholeBatchSource,
    is_small,
)
from tfdist_ext._src.synchronous.steps.first_batches import FirstBatches
from tfdist_ext._src.synchronous.steps.step import Step

_TENSORS = (tf.TensorSpec, tf.RaggedTensorSpec, tf.SparseTensorSpec)


def is_supported(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether a strategy has a fixed set of several replicas, each with the whole model."""
    extended = strategy.extended
    is_divided = extended.groups.model is not None or any(one.divides_model for one in extended.features)
    return strategy.num_replicas_in_sync > 1 and not (extended.regroups or is_divided)


class InferenceFunction(compat.FunctionGroup):
    """A model's `test_function` or `predict_function`, which also accepts a finished `Round`.

    Args:
        step: The step.
        per_batch: Runs it with a meeting for every batch.
    """

    def __init__(self, step: Step, per_batch: Callable[[Any], Any]):
        self._step, self.functions = step, {None: per_batch}
        self._local_steps: dict[str, LocalStep | None] = {}

    def __call__(self, given: Any) -> Any:
        """Runs an execution, given its iterator or the list of its batches."""
        first = given[0] if isinstance(given, list) and given else given
        if isinstance(first, Round):
            return first.result
        per_batch = self.functions[None]
        if not (isinstance(given, DistributedIterator) and given.has_peeked) or isinstance(
            per_batch, FirstBatches
        ):
            return per_batch(given)
        for batch in itertools.islice(given, self._step.model.steps_per_execution):
            logs = per_batch(given.over(batch))
        return logs

    @property
    def needs_examples(self) -> bool:
        """Whether `local_step` needs the first batch, and not only its size."""
        return self._step.planner.needs_examples

    def local_step(self, specs: Any, first: Callable[[], tuple[Any, int]]) -> LocalStep | None:
        """Returns the trace for a kind of input, or None. `first` returns a batch and its size. A collective."""
        key, model = repr(specs), self._step.model
        if key not in self._local_steps:
            batch, size = first()
            if batch is None and not size:
                return None
            before, local = python_state.Snapshot(model), None
            try:
                local = LocalStep(self._step, specs, batch, size)
            except errors.TfdistError:
                raise
            except Exception as obstacle:  # If the step itself is at fault, its next trace reports that.
                logging.info(
                    "The replicas synchronize for every batch of %s: %s.", self._step.plan.name, obstacle
                )
            if not _all_agree(model.distribute_strategy, repr(local.bytes_per_example) if local else None):
                before.restore()
                local = None
            self._local_steps[key] = local
            if local is not None:
                self.functions[key] = local.function
        return self._local_steps[key]

    def state(self, specs: Any) -> str:
        """Returns what must be the same on all workers for `local_step` to take the same path."""
        return repr((specs, repr(specs) in self._local_steps))


def merged(loop: Loop, epochs: Epochs, executions: Iterator[Execution]) -> Iterator[Execution]:
    """Yields the executions of `evaluate` or `predict`: rounds if that changes no result, and else the given ones."""
    strategy: Any = loop.strategy
    function, dataset, step = _function_of(loop), epochs.dataset, None
    source: Source = PipelineSource()
    if isinstance(dataset, ArrayBatches):
        specs = dataset.element_spec
        if _all_agree(strategy, function.state(specs) if function else None, dataset) and function:
            step = function.local_step(specs, lambda: (dataset.batch(0), dataset.bounds(0)[1]))
        if step is not None:
            source = ArraySource(dataset, strategy.extended, step.pace, step.bytes_per_example)
        divides_batches = loop.kind == "predict" and isinstance(
            loop.model.predict_function, InferenceFunction
        )
        dataset.uses_pipeline = step is None and not divides_batches
    elif undivided := _read_undivided(strategy, function, epochs):
        step, source = undivided
    elif (first := next(executions, None)) is not None:
        step = _step_for_pipeline(strategy, function, first[2])
        executions = itertools.chain(iter([first]), executions)
        del first
    if step is None:
        yield from executions
        return
    length = epochs.data_adapter.num_batches and min(epochs.data_adapter.num_batches, epochs.num_batches or 0)
    results: Results = Predictions(step, length) if loop.kind == "predict" else Metrics(step)

    def finish() -> None:
        loop.result = results.finish(loop.result)

    loop.on_success.callback(finish)
    is_whole_pass = length and not epochs.steps_per_epoch and position_of(epochs.given) is None
    if is_whole_pass and isinstance(dataset, DistributedDataset) and not dataset.counts_passes:
        # Asked for more, Keras would open another pass, which it never reads.
        executions = itertools.islice(executions, math.ceil(length / epochs.steps_per_execution))
    yield from Rounds(loop.kind, step, source, results).run(executions)


def _function_of(loop: Loop) -> InferenceFunction | None:
    """Returns the model's function unless something needs the result of each batch, or no trace can be local."""
    model, predicts = loop.model, loop.kind == "predict"
    function = model.predict_function if predicts else model.test_function
    if batch_hooks.may_intervene(model, loop.kind) or (
        model.stop_predicting if predicts else model.stop_evaluating
    ):
        return None
    assert loop.callbacks is not None
    boards = [one for one in loop.callbacks.callbacks if isinstance(one, keras.callbacks.TensorBoard)]
    if any(
        board.update_freq != "epoch" for board in boards
    ):  # It numbers summaries by the calls of its hooks.
        return None
    if model.run_eagerly or tf.config.functions_run_eagerly():
        return None
    has_shards = any(storage_of(variable).partition is not None for variable in model.weights)
    return function if isinstance(function, InferenceFunction) and not has_shards else None


def _read_undivided(
    strategy: Any, function: InferenceFunction | None, epochs: Epochs
) -> tuple[LocalStep, Source] | None:
    """Makes a dataset yield whole batches if they are small or few, and returns how to compute them."""
    dataset = epochs.dataset
    if not isinstance(dataset, DistributedDataset) or not isinstance(epochs.given, tf.data.Dataset):
        return None
    dataset.undivided = None
    length = int(dataset.cardinality) if dataset.cardinality >= 0 else None
    is_short = length is not None and length <= 2
    # The step is traced before the pass is opened, so examples for its check come from another pass.
    can_trace = function is not None and not (function.needs_examples and dataset.counts_passes)
    is_useful = length != 0 and (is_short or not strategy.extended.prefetches_to_devices)
    whole = dataset.find_whole_batches() if can_trace and is_useful else None
    specs = dataset.batch_spec
    state = repr((function.state(specs), whole.batch_size, length)) if whole and function else None
    if not _all_agree(strategy, state) or whole is None or function is None:
        return None

    def first() -> tuple[Any, int]:
        if not function.needs_examples:
            return None, whole.batch_size
        batch = next(WholePass(whole.dataset, shares_state=False), None)
        return batch, 0 if batch is None else len(tf.nest.flatten(batch)[0])

    step = function.local_step(specs, first)
    if step is None or not (is_short or is_small(whole.batch_size, step.bytes_per_example)):
        return None
    dataset.undivided = whole
    return step, WholeBatchSource(
        strategy.extended, step.pace, step.bytes_per_example, whole.batch_size, length
    )


def _step_for_pipeline(strategy: Any, function: InferenceFunction | None, iterator: Any) -> LocalStep | None:
    def first() -> tuple[Any, int]:
        batch = iterator.peek()
        return batch, 0 if batch is None else int(tf.reduce_sum(replica_values.rows_of(batch)))

    state = specs = None
    if function is not None and isinstance(iterator, DistributedIterator):
        specs, *others = batches.with_unknown_rows(iterator.specs_of_parts)
        is_plain = all(isinstance(spec, _TENSORS) for spec in tf.nest.flatten(specs))
        state = function.state(specs) if is_plain and all(other == specs for other in others) else None
    # Reading can need the other workers, so they agree first.
    return function.local_step(specs, first) if _all_agree(strategy, state) and function else None


def _all_agree(strategy: Any, text: str | None, arrays: ArrayBatches | None = None) -> bool:
    """Returns whether all workers have a text, and the same text and arrays."""
    if (group := strategy.extended.data_group) is None:
        return text is not None
    own = None if text is None else [text, arrays.fingerprint if arrays else ""]
    return task_comparison.is_same(group, own, name="inference/plan") and text is not None
