"""Computes the batches of `evaluate` and `predict` on the workers, and returns their results in order."""

from __future__ import annotations

import abc
import collections
import functools
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.engine.call_sizes import CallSizes
from tfdist_ext._src.parameter_server.engine.first_calls import ON_FIRST_PS
from tfdist_ext._src.parameter_server.engine.ordered_reader import OrderedReader
from tfdist_ext._src.parameter_server.engine.worker import Worker
from tfdist_ext._src.parameter_server.program import undivided
from tfdist_ext._src.parameter_server.program.batch_loop import Arrays, BatchLoop, Step, is_dense
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.program.predict_program import PredictProgram
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.program.worker_device import Target
from tfdist_ext._src.parameter_server.whole_step import (
    EAGER,
    WholeStepProgram,
    report_serial,
    unused_by_whole_step,
)
from tfdist_ext._src.step.keras import difference_causes
from tfdist_ext._src.step.loop import batch_hooks

# Shorter passes do not repay tracing a loop.
_FEWEST_BATCHES_IN_LOOPS = 32
# In a loop, the changes of metrics reach the servers through the chief.
_LARGEST_PUSH_BYTES = 256 << 10

_Finish = Callable[[list[Any]], list[Any]]


class Results:
    """The logs or outputs of each batch of one pass; the `source` of a `WorkerIterator`.

    Args:
        reader: Computes the batches.
        finish: Converts consecutive results of the reader.
    """

    def __init__(self, reader: OrderedReader, finish: _Finish):
        self._reader: OrderedReader | None = reader
        self._finish = finish
        self._ready: collections.deque[Any] = collections.deque()

    def has_next(self, data: WorkerIterator | None = None) -> bool:
        """See `OrderedReader`."""
        return bool(self._ready) or (self._reader is not None and self._reader.has_next())

    def next_result(self) -> Any:
        """Returns the result of the next batch, or raises `StopIteration`."""
        if self._reader is None:
            raise StopIteration
        if not self._ready:
            self._ready.extend(self._finish(self._reader.next_results()))
        return self._ready.popleft()

    def close(self, data: WorkerIterator | None = None) -> None:
        """Stops the reader and drops it, because its reference to the pass would keep the input in memory."""
        self._ready.clear()
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()


class Inference(abc.ABC):
    """The functions of one step for one type of batch, each traced at first use.

    Args:
        model: The model, built.
        strategy: Its `ParameterServerStrategy`.
        spec: The structure of specs of one batch.
    """

    _kind: str
    _method: str

    def __init__(self, model: keras.Model, strategy: Any, spec: Any):
        self._model, self._strategy, self.spec = model, strategy, spec
        self._program: Any = None
        self._loops: dict[bool, tuple[BatchLoop, _Finish] | None] = {}

    def start(self, data: WorkerIterator) -> Results:
        """Starts a pass over the data."""
        strategy, is_fed, sizes = self._strategy, data.feed is not None, None
        if (looped := self._loop_for(data)) is not None:
            compute, finish = functools.partial(_compute_several, looped[0]), looped[1]
            sizes = CallSizes(strategy.worker_timeout_seconds)
        else:
            self._program = self._program or self._divided_or_whole(is_fed)
            compute, finish = functools.partial(self._compute, self._program.trace(is_fed)), self._finish
        reader = OrderedReader(
            strategy.worker_threads, data, compute, strategy.worker_timeout_seconds, strategy.patience_seconds,
            active=strategy.active_workers, sizes=sizes,
        )  # fmt: skip
        return Results(reader, finish)

    def _loop_for(self, data: WorkerIterator) -> tuple[BatchLoop, _Finish] | None:
        """Returns the loop for a pass, or None if each batch needs its own call."""
        is_fed, lengths = data.feed is not None, (data.expected_batches, data.max_steps)
        if self._model.run_eagerly or batch_hooks.may_intervene(self._model, self._kind):
            return None
        is_long = all(length is None or length >= _FEWEST_BATCHES_IN_LOOPS for length in lengths)
        if is_fed not in self._loops and is_long and (not is_fed or is_dense(self.spec)):
            try:
                self._loops[is_fed] = self._trace_loop(is_fed)
            except Exception as error:  # A fault of the step itself is raised when it is traced alone.
                logging.info("`%s` takes one call per batch: %s", self._method, error)
                self._loops[is_fed] = None
        return self._loops.get(is_fed)

    def _trace_loop(self, is_fed: bool) -> tuple[BatchLoop, _Finish]:
        programs = []

        def prepare() -> Step:
            programs.append(program := self._new_program(for_loop=True))
            program.plan.outer_graph = tf.compat.v1.get_default_graph()
            if undivided.assigns(program.compute_batch):
                raise NotImplementedError("It assigns a `tf.Variable`.")
            difference_causes.note_transfer(self._strategy)
            return self._step_of_loop(program)

        return BatchLoop(prepare, self.spec, is_fed), self._finish_of_loop(programs.pop())

    def _divided_or_whole(self, is_fed: bool) -> Any:
        """Returns the program of the workers, or one for which they only read the data if the step requires that."""
        model, method, reason = self._model, self._method, EAGER
        if not model.run_eagerly:
            try:
                program = self._new_program(for_loop=False)
                program.trace(is_fed)
                difference_causes.note_transfer(self._strategy)
                return program
            except Exception as error:
                if undivided.why_whole(error) is None:
                    raise
                reason = str(undivided.why_whole(error))
                if unused := unused_by_whole_step(self._strategy, model):
                    logging.warning(
                        "`%s` of model `%s` runs serially%s. Only speed is affected. %s",
                        *(method, model.name, unused, reason),
                    )
        report_serial(model, method, reason)
        return WholeStepProgram(
            self._strategy, model, getattr(model, method), self.spec, is_eager=model.run_eagerly, trains=False
        )

    @abc.abstractmethod
    def _new_program(self, for_loop: bool) -> Any:
        """Returns the step's program, not yet traced."""

    @abc.abstractmethod
    def _compute(self, function: Any, worker: Worker, source: Any) -> Any:
        """Computes one batch on a worker."""

    @abc.abstractmethod
    def _finish(self, results: list[Any]) -> list[Any]:
        """Converts results of `_compute` to what Keras receives."""

    @abc.abstractmethod
    def _step_of_loop(self, program: Any) -> Step:
        """Returns the counterpart of `_compute` in a loop, or raises `NotImplementedError`."""

    @abc.abstractmethod
    def _finish_of_loop(self, program: Any) -> _Finish:
        """Returns the counterpart of `_finish` for the results of a loop."""


def _compute_several(loop: BatchLoop, worker: Worker, source: Any, count: int) -> tuple[list[Arrays], int]:
    if isinstance(source, tf.data.Iterator):
        return loop.on_iterator(source, worker.constant(count))
    return loop.on_batches(source)


class Evaluation(Inference):
    """Adds each batch to the metrics on the servers, and returns the logs after it."""

    _kind, _method = "evaluate", "test_step"

    def _new_program(self, for_loop: bool) -> TrainProgram:
        model = self._model
        return TrainProgram(
            self._strategy, model.test_step, self.spec, [*model.variables, *model.metrics_variables], model.metrics,
            trains=False, sends_at_once=not for_loop, target=Target.of(self._strategy, model), may_be_stale=True,
        )  # fmt: skip

    def _compute(self, function: Any, worker: Worker, source: Any) -> list[tf.Tensor]:
        return self._program.divide(function(source, [], worker.constant(0), []))[1]

    def _finish(self, results: list[Any]) -> list[Any]:
        program, factor = self._program, tf.constant(1.0)
        with tf.device(FIRST_PS):
            function = program.apply_function(1, False, False)
            with ON_FIRST_PS.calling(program):
                outputs = function(factor, results)
        return [program.logs.read(outputs)]

    def _step_of_loop(self, program: TrainProgram) -> Step:
        layout, of_metrics = program.layout, set(map(id, self._model.metrics_variables))
        # All batches of a call see the same values, so none may depend on what an earlier one has assigned.
        if layout.replays or any(id(update.variable) not in of_metrics for update in layout.updates):
            raise NotImplementedError("It updates state other than the sums in metrics.")
        if layout.logs.values:
            raise NotImplementedError("It logs other values than the results of metrics.")
        if layout.num_bytes > _LARGEST_PUSH_BYTES:
            raise NotImplementedError("Its metrics are large.")

        def step(batch: Any) -> list[tf.Tensor]:
            return program.divide(program.compute_batch(batch, [], tf.constant(0, tf.int64), []))[1]

        return step, [spec.dtype for spec in program.bucket_specs()]

    def _finish_of_loop(self, program: TrainProgram) -> _Finish:
        apply = program.apply_function(1, False, False)
        step: Step = (lambda push: apply(tf.constant(1.0), [push])), [one.dtype for one in apply.outputs]
        loop = BatchLoop(lambda: step, program.bucket_specs(), fed_by_chief=True, device=FIRST_PS)

        def finish(pushes: list[Arrays]) -> list[Any]:
            with tf.device(FIRST_PS), ON_FIRST_PS.calling(loop):
                results, _ = loop.on_batches(pushes)
            return [program.logs.of_arrays([array[()] for array in arrays]) for arrays in results]

        return finish


class Prediction(Inference):
    """Returns the outputs of `predict_step` for each batch."""

    _kind, _method = "predict", "predict_step"

    def _new_program(self, for_loop: bool) -> PredictProgram:
        target = Target.of(self._strategy, self._model)
        return PredictProgram(self._model, self.spec, target, self._strategy.transfer_dtype)

    def _compute(self, function: Any, worker: Worker, source: Any) -> list[Any]:
        outputs = function(source)
        return list(outputs) if isinstance(self._program, WholeStepProgram) else [x.numpy() for x in outputs]

    def _finish(self, results: list[Any]) -> list[Any]:
        return list(map(self._program.outputs_for, results))

    def _step_of_loop(self, program: PredictProgram) -> Step:
        return program.compute_batch, [output.dtype for output in program.compute_batch.outputs]

    def _finish_of_loop(self, program: PredictProgram) -> _Finish:
        return lambda results: list(map(program.outputs_for, results))
