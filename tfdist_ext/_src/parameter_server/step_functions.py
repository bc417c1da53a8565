"""What takes the place of Keras' train, test and predict functions, and has workers do their work?"""

from __future__ import annotations

import collections
import functools
import weakref
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import events
from tfdist_ext._src.parameter_server import difference_causes, policy_choice
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.drivers import (
    may_merge,
    new_driver,
    new_execution_driver,
    train_program,
    use_driver,
)
from tfdist_ext._src.parameter_server.engine.driver import Driver
from tfdist_ext._src.parameter_server.executions.driver import ExecutionDriver
from tfdist_ext._src.parameter_server.executions.loops import Loops, why_job_needs_chief, why_step_needs_chief
from tfdist_ext._src.parameter_server.inference import Evaluation, Inference, Prediction
from tfdist_ext._src.parameter_server.program import pulled
from tfdist_ext._src.parameter_server.program.round_spans import RoundSpans
from tfdist_ext._src.parameter_server.program.undivided import (
    NeedsWholeBatch,
    check_assigns_nothing,
    why_whole,
)
from tfdist_ext._src.parameter_server.whole_step import (
    EAGER,
    WholeStepProgram,
    report_serial,
    unused_by_whole_step,
)
from tfdist_ext._src.step.keras import analyzed_steps, building, differences, known_code
from tfdist_ext._src.step.loop.lazy_logs import LazyLogs

_MOST_BATCH_TYPES = 4


class TrainFunction:
    """Applies the next step of training; Keras calls it in place of its own train function."""

    def __init__(self, model, strategy):
        self._model, self._strategy = model, strategy
        self._driver: Any = None
        # The driver of each class, the kind of input that it is traced for, and its policy.
        self._drivers: dict[type, tuple[Any, Any, Any]] = {}
        # Rounds that draw random numbers are also traced for the sizes of their batches.
        self._spans: weakref.WeakKeyDictionary[WorkerDataset, RoundSpans] = weakref.WeakKeyDictionary()
        self._uses_spans = False
        self._why_step_needs_chief: str | None = None
        self._announced: tuple[int, str | None] | None = None
        # Whether workers read the data only, and steps run as a whole.
        self._is_whole = model.run_eagerly

    def __call__(self, iterator):
        """Returns the logs of the next steps, or raises StopIteration."""
        if not isinstance(iterator, WorkerIterator):
            return self._train_on_batch(next(iter(iterator)))
        if iterator.source is None or not iterator.source.is_open_on(iterator):
            self._driver_for(iterator, may_loop=True).begin(iterator, iterator.max_steps)
            iterator.source = self._driver
        elif self._strategy.counts is not self._driver.counts:
            use_driver(self._strategy, self._driver)  # Another model was trained in the meantime.
        read = self._driver.execute(self._model.steps_per_execution)
        if read is None:
            self._driver.close(iterator)
            raise StopIteration
        return LazyLogs(read) if self._driver.logs_are_named else read()

    def _train_on_batch(self, batch):
        data = _single_batch(batch, self._strategy)
        driver = self._driver_for(data)
        driver.begin(data, None)
        try:
            return driver.next_step()
        finally:
            driver.close()

    def _driver_for(self, data, may_loop: bool = False) -> Any:
        """Returns the driver for some data. If it is of the other kind than the last one, it continues the counts."""
        before = self._driver
        if before is not None:
            before.leave()
            if self._strategy.saved_ledger.has_restored:
                # Their ledgers reserve the random streams of the steps that are now repeated.
                before, self._drivers = None, {}
        reason, driver = None, None
        if may_loop and self._model.steps_per_execution > 1:
            reason = why_job_needs_chief(self._strategy, data)
            driver = None if reason else self._execution_driver(data)
            reason = reason or self._why_step_needs_chief
        self._driver = driver or self._chief_driver(data)
        if before not in (None, self._driver):
            self._driver.counts.take_over(before.counts)
        if may_loop:
            self._announce(reason)
            difference_causes.note_input(data.dataset)
            difference_causes.note_updates(self._strategy)
            if not self._is_whole:  # Such a step is traced when it first runs.
                differences.report()
        use_driver(self._strategy, self._driver)
        return self._driver

    def _announce(self, reason: str | None) -> None:
        size = self._model.steps_per_execution
        if (size, reason) == self._announced:
            return
        self._announced = size, reason
        on_servers = size > 1 and reason is None
        events.emit("updates_planned", on_servers=on_servers, steps_per_execution=size, reason=reason)
        if reason is not None and not self._is_whole:
            logging.warning(
                "The chief dispatches every batch of model `%s` despite `steps_per_execution=%d`, because %s. "
                "Only speed is affected.",
                self._model.name,
                size,
                reason,
            )

    def _chief_driver(self, data) -> Driver:
        driver, spec, policy = self._drivers.get(Driver, (None, None, None))
        if driver is None or not _same_spec(self._kind_of(data), spec):
            program = self._program_for(data)
            if program.policy != policy:
                driver = new_driver(self._strategy, program, self._version(), self._merges(program))
            driver.use_program(program)
            self._drivers[Driver] = driver, self._kind_of(data), program.policy
        return driver

    def _execution_driver(self, data) -> ExecutionDriver | None:
        """Returns None if the step cannot run without the chief."""
        driver, spec, policy = self._drivers.get(ExecutionDriver, (None, None, None))
        if self._why_step_needs_chief is None and (
            driver is None or not _same_spec(self._kind_of(data), spec)
        ):
            strategy, program = self._strategy, self._program_for(data, for_loops=True)
            self._why_step_needs_chief = (
                "the step is not data-parallel" if self._is_whole else why_step_needs_chief(strategy, program)
            )
            if self._why_step_needs_chief is None:
                merges = self._merges(program)
                loops = Loops(strategy, program, merges)
                if program.policy != policy:
                    driver = new_execution_driver(strategy, loops, self._version(), merges)
                driver.use_program(loops)
                self._drivers[ExecutionDriver] = driver, self._kind_of(data), program.policy
        return None if self._why_step_needs_chief else driver

    def _kind_of(self, data: WorkerIterator) -> tuple[Any, ...]:
        spans = self._spans_of(data) if self._uses_spans else None
        return data.element_spec, spans, policy_choice.of_fit(self._strategy, data.dataset)

    def _spans_of(self, data: WorkerIterator) -> RoundSpans:
        self._uses_spans = True
        if data.dataset not in self._spans:
            self._spans[data.dataset] = RoundSpans.of(self._strategy, data)
        return self._spans[data.dataset]

    def _version(self) -> int:
        return int(self._model.optimizer.iterations.numpy())

    def _traced(self, data: WorkerIterator, policy: Any, for_loops: bool) -> Any:
        spans = functools.partial(self._spans_of, data)
        program = train_program(
            self._model, self._strategy, policy, data.element_spec, data.peek, for_loops, spans
        )
        program.trace(data.feed is not None)
        return program

    def _parallel_program(self, data: WorkerIterator, for_loops: bool) -> Any:
        """Returns the program for the policy, or for whole batches if the step does not run on their parts."""
        policy = policy_choice.of_fit(self._strategy, data.dataset)
        try:
            return self._traced(data, policy, for_loops)
        except NeedsWholeBatch as signal:
            (verdict,) = signal.args
        program = self._traced(data, policy_choice.SEQUENTIAL, for_loops)
        analyzed_steps.report(self._model, "train_step", verdict, self._strategy.max_workers)
        return program

    def _program_for(self, data, for_loops: bool = False) -> Any:
        if not self._is_whole:
            try:
                program = self._parallel_program(data, for_loops)
                check_assigns_nothing(program.traced.function)
                return program
            except Exception as error:
                reason = why_whole(error)
                if reason is None or self._sharded() is not None:
                    raise
                self._is_whole = True
                report_serial(self._model, "train_step", str(reason))
                logging.warning(
                    "`train_step` of model `%s` is not data-parallel: it runs serially on ps:0%s, and workers only "
                    "read the data. Results are exact, but more workers do not make training faster. %s Steps with "
                    "alternating updates, as in most GANs, are data-parallel without changes under "
                    "`tfdist_ext.MultiWorkerMirroredStrategy()`.",
                    self._model.name,
                    unused_by_whole_step(self._strategy, self._model),
                    reason,
                )
        if for_loops:
            return None
        is_eager = self._model.run_eagerly
        if is_eager:
            if (name := self._sharded()) is not None:
                raise ValueError(
                    f"`run_eagerly=True` cannot train `{name}`, which is sharded over parameter servers. To "
                    "debug a step, create the strategy without `variable_partitioner`, or run it without the strategy."
                )
            report_serial(self._model, "train_step", EAGER)
            logging.warning(
                "`run_eagerly=True`: this process runs the steps of model `%s` serially, and workers only "
                "read the data, so more workers do not make training faster. Remove it after debugging.",
                self._model.name,
            )
        model, spec = self._model, data.element_spec
        return WholeStepProgram(self._strategy, model, model.train_step, spec, is_eager=is_eager)

    def _sharded(self) -> str | None:
        """Returns the path of a trained variable in shards: TensorFlow's tapes know none but traced steps do."""
        return next((v.path for v in self._model.trainable_variables if pulled.is_sharded(v)), None)

    def _merges(self, program) -> bool:
        if not may_merge(program.policy):
            return False
        if self._strategy.transfer_dtype is not None:
            reason = "merging would round them to `transfer_dtype` repeatedly"
        elif program.traced.merging is None:
            reason = "the loss does not decompose over examples"
        elif not program.layout.can_merge:
            reason = "their assignments to variables cannot be averaged"
        else:
            return True
        logging.warning(
            'The pushes of model `%s` are applied one at a time, as with `late="wait"`, because %s. '
            'Workers may wait at the staleness bound. Pass `late="wait"` to remove this warning.',
            self._model.name,
            reason,
        )
        return False


class _InferenceFunction:
    """Starts passes of `evaluate` or `predict`, and keeps the traces for the most recent types of batches."""

    def __init__(self, model: keras.Model, strategy: Any):
        self._model, self._strategy = model, strategy
        self._known: collections.deque[Inference] = collections.deque(maxlen=_MOST_BATCH_TYPES)

    def next_result(self, data: WorkerIterator) -> Any:
        """Returns the result of the next batch of a pass, or raises StopIteration."""
        if data.source is None:
            inference = next((one for one in self._known if _same_spec(data.element_spec, one.spec)), None)
            if inference is None:
                self._known.append(inference := self._new(data.element_spec))
            data.source = inference.start(data)
        return data.source.next_result()

    def _result_of(self, batch: Any) -> Any:
        data = _single_batch(batch, self._strategy)
        try:
            return self.next_result(data)
        finally:
            if data.source is not None:
                data.source.close()

    def _new(self, spec: Any) -> Inference:
        raise NotImplementedError


class TestFunction(_InferenceFunction):
    """Adds the next batch to the metrics, in the order of the data."""

    __test__ = False  # Not a test class, whatever pytest thinks of its name.

    def __call__(self, iterator):
        """Returns the logs after the next batches, or raises StopIteration."""
        if not isinstance(iterator, WorkerIterator):
            return self._result_of(next(iter(iterator)))
        logs = self.next_result(iterator)
        for _ in range(self._model.steps_per_execution - 1):
            if not iterator.source.has_next():
                break
            logs = self.next_result(iterator)
        return logs

    def _new(self, spec: Any) -> Inference:
        # A custom step may take batches that `predict_step` cannot unpack.
        if not (
            known_code.is_custom_step(self._model, "test_step") and building.parts_are_built(self._model)
        ):
            building.build_layers(self._model, self._strategy, spec)
        return Evaluation(self._model, self._strategy, spec)


class PredictFunction(_InferenceFunction):
    """Returns the outputs for the next batches, in the order of the data."""

    def __call__(self, data):
        """Returns the outputs for a list of batches, joined."""
        parts = [one.outputs if isinstance(one, PredictedBatch) else self._result_of(one) for one in data]
        if len(parts) == 1:
            return parts[0]
        return keras.tree.map_structure(lambda *some: tf.concat(some, axis=0), *parts)

    def _new(self, spec: Any) -> Inference:
        building.build_layers(self._model, self._strategy, spec)
        return Prediction(self._model, self._strategy, spec)


class PredictedBatch:
    """A batch of `predict` whose outputs are there already."""

    def __init__(self, outputs):
        self.outputs = outputs


def _same_spec(one, other) -> bool:
    """Returns whether a program traced for one batch takes the other: `(x,)` and `((x,),)` have the same leaves."""
    try:
        tf.nest.assert_same_structure(one, other)
    except (TypeError, ValueError):
        return False
    return tf.nest.flatten(one) == tf.nest.flatten(other)


def _single_batch(batch, strategy) -> WorkerIterator:
    """Returns one pass over one batch that the chief has, for `train_on_batch` and its like."""
    batch = keras.tree.map_structure(_tensor_or_optional, batch)
    spec = keras.tree.map_structure(_spec_of_rows, batch)
    data = WorkerDataset([[batch]], spec, strategy.max_workers, None, False, "it is a single batch")
    data.lengths = [1] + [0] * (strategy.max_workers - 1)
    return iter(data)


def _tensor_or_optional(leaf):
    if leaf is None:
        return tf.experimental.Optional.empty(None)
    return leaf if isinstance(leaf, (tf.RaggedTensor, tf.SparseTensor)) else tf.convert_to_tensor(leaf)


def _spec_of_rows(leaf):
    if isinstance(leaf, tf.Tensor) and leaf.shape.rank:
        return tf.TensorSpec([None, *leaf.shape[1:]], leaf.dtype)
    return tf.type_spec_from_value(leaf)
