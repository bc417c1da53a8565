"""What if a step cannot be computed in one place and applied in another?

A `train_step` may read what it has applied, or apply twice; and `run_eagerly=True` asks for a step whose values can be
looked at. Workers then read the data and no more: what they push is their batch, and the step runs as a whole where
pushes are applied, one after the other.
"""

from __future__ import annotations

import contextlib
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.parameter_server import policy_choice
from tfdist_ext._src.parameter_server.program import worker_draws
from tfdist_ext._src.parameter_server.program.batch_program import BatchProgram, Read
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.program.logs import LogReading
from tfdist_ext._src.parameter_server.program.worker_device import Target
from tfdist_ext._src.parameter_server.update_policies.policies import Synchronous
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import known_code
from tfdist_ext._src.step.keras.draws import compiling

EAGER = "the model is compiled with `run_eagerly=True`"


class WholeStepProgram(BatchProgram):
    """What a `TrainProgram` is to the engine, for steps that run as a whole.

    Args:
        strategy: `ParameterServerStrategy`.
        model: Keras model, built.
        step: Its `train_step`, `test_step` or `predict_step`.
        batch_spec: Structure of specs of one batch.
        is_eager: Whether the step runs operation by operation in this process, and else traced, on the first ps.
        trains: Whether `step` applies gradients.

    Attributes:
        logs: `LogReading` of the last step.
        policy: The policy under which it trains: one batch at a time, or the rounds that the user has asked for.
    """

    halves = fetch = None
    steps_locally = updates_directly = divides_batch = False
    sends_at_once = True
    # A batch alone needs no random numbers.
    traced = types.SimpleNamespace(uses_stream_index=False)

    def __init__(self, strategy, model, step, batch_spec, *, is_eager: bool, trains: bool = True):
        super().__init__(batch_spec, selects=trains)
        self._strategy, self._model, self._step = strategy, model, step
        self._is_eager, self._trains = is_eager, trains
        self.logs: Any = None
        self.layout = self
        has_rounds = (
            isinstance(strategy.update_policy, Synchronous) and not strategy.update_policy.divide_batch
        )
        self.policy = strategy.update_policy if has_rounds else policy_choice.SEQUENTIAL
        self._structure: Any = None
        self._specs: list[tf.TensorSpec] = []
        self._steps: dict[tuple[int, bool], Any] = {}
        self._first_rows, self._has_kernels = 0, False

    # --- on a worker -------------------------------------------------------------------------------------------------
    def _trace(self, read: Read, source_spec: Any) -> Any:
        """Returns `(source, ...) -> [rows, *tensors of the batch]`; other arguments are those of `TrainProgram`."""

        def send(source):
            batch = keras.tree.map_structure(batches.none_for_optional, read(source))
            self._structure = batch
            tensors = [leaf for leaf in tf.nest.flatten(batch, expand_composites=True) if leaf is not None]
            rows = batches.num_rows(batch)
            # The chief sees shapes without fetching anything.
            outputs = [tf.zeros([rows, 0]), *tensors]
            with tf.device(FIRST_PS):
                return [tf.identity(tensor) for tensor in outputs]

        concrete = tf.function(send, autograph=False).get_concrete_function(source_spec)
        self._specs = [tf.TensorSpec(output.shape, output.dtype) for output in concrete.outputs]
        self._structure = tf.nest.map_structure(_without_tensor, self._structure)
        return lambda source, *_: concrete(source)

    def divide(self, outputs):
        """See `TrainProgram`."""
        return [], list(outputs), []

    def num_rows(self, tensors) -> int:
        """Returns the rows of the batches that a push holds."""
        return sum(one.shape[0] for one in tensors[:: len(self._specs)])

    def join(self, *tensors):
        """Returns two pushes as one, which holds the batches of both."""
        return tensors

    def times(self, counts) -> None:
        """Workers only read the data."""

    def bytes_pulled(self, counts) -> int:
        """No variable goes to a worker."""
        return 0

    def bytes_pushed(self, tensors) -> int:
        """Returns the bytes of the batches of a push, texts not counted."""
        return sum(one.shape.num_elements() * one.dtype.size for one in tensors if one.dtype != tf.string)

    # --- the step ----------------------------------------------------------------------------------------------------
    def apply_function(self, num_pushes: int, is_fresh: bool, is_damped: bool):
        """Returns `(factor, pushes) -> outputs` of the step. Nothing is stale: the step reads the variables itself."""
        self._strategy.version_variable()  # Made before anything is traced.

        def run(factor, pushes):
            tensors = [tensor for push in pushes for tensor in push]
            if self._is_eager:
                with tf.device(None):
                    return self._run(tensors)
            return self._call_traced(self._run, tensors, compat.traces_static_batches(self._model))

        return run

    def _call_traced(
        self, function: Callable[..., Any], tensors: Sequence[tf.Tensor], is_by_size: bool
    ) -> Any:
        """Calls a trace of a function. `is_by_size` says that one device has a second one for other batch sizes.

        That matters only for the random operations that keep their state in their kernels.
        """
        number, rows = len(tensors) // len(self._specs), self.num_rows(tensors)
        self._first_rows = self._first_rows or rows
        key = number, is_by_size and self._has_kernels and rows != self._first_rows
        if key not in self._steps:
            traced = tf.function(function, autograph=False).get_concrete_function(self._specs * number)
            self._steps[key] = traced
            self._has_kernels = not compat.STATEFUL_RANDOM.isdisjoint(compat.operation_types(traced.graph))
        return self._steps[key](tensors)

    def outputs_for(self, tensors):
        """Returns what a `predict_step` returns for one batch."""
        with tf.device(None):
            # Compiled and stateful random operations have other numbers in a graph.
            needs_graph = self._model.jit_compile or known_code.runs_user_code(self._model, "predict_step")
            if self._is_eager or not needs_graph:
                return self._predict(tensors)
            return self._call_traced(self._predict, tensors, is_by_size=True)

    def _predict(self, tensors: list[tf.Tensor]) -> Any:
        batch = self._batch(tensors[1:])
        with (
            self._strategy.scope(),
            self._drawing("predict_step", batch),
            compat.avoiding_gpu_only_operations(),
        ):
            return self._step(batch)

    @contextlib.contextmanager
    def _drawing(self, method: str, batch: Any) -> Iterator[None]:
        streams = worker_draws.streams_of(self._model, method, batch, lambda: batches.num_rows(batch))
        with (
            compiling.with_xla() if self._model.jit_compile else contextlib.nullcontext(),
            contextlib.nullcontext() if tf.executing_eagerly() else streams.on_whole_batch(),
        ):
            yield

    def _run(self, tensors):
        width = len(self._specs)
        parts = [self._batch(tensors[start + 1 : start + width]) for start in range(0, len(tensors), width)]
        batch = parts[0] if len(parts) == 1 else tf.nest.map_structure(_joined, *parts)
        # Keras weights the logged loss of each of several outputs by the rows, which a trace does not know.
        weighted = compat.weighting_logged_outputs(self._model, batches.num_rows(batch))
        drawing = self._drawing("train_step" if self._trains else "test_step", batch)
        with self._strategy.scope(), weighted, drawing, compat.avoiding_gpu_only_operations():
            logs = self._step(batch)
            if self._trains:
                self._strategy.version_variable().assign_add(1)
        self.logs = LogReading(logs)
        outputs, self.logs.outputs = self.logs.outputs, []
        return outputs

    def _batch(self, tensors):
        following = iter(tensors)
        flat = [None if spec is None else next(following) for spec in tf.nest.flatten(self._structure, True)]
        return tf.nest.pack_sequence_as(self._structure, flat, expand_composites=True)

    def note_applied(self) -> None:
        """See `TrainProgram`."""
        self._strategy.num_steps_applied += 1

    def was_applied_on_servers(self) -> bool:
        """See `TrainProgram`."""
        return int(self._strategy.version_variable().read_value()) > self._strategy.num_steps_applied


def report_serial(model: keras.Model, method: str, reason: str) -> None:
    """Emits `step_planned` for a step that runs as a whole."""
    events.emit("step_planned", model=model.name, method=method, data_parallel=False, reason=reason)


def unused_by_whole_step(strategy: Any, model: keras.Model) -> str:
    """Returns a phrase such as " without XLA" for what such a step cannot use, or an empty string."""
    target = Target.of(strategy, model)
    unused = ["the workers' GPUs"] * target.has_gpus + ["XLA"] * target.compiles
    return f" without {' or '.join(unused)}" if unused else ""


def _without_tensor(leaf):
    return None if leaf is None else tf.type_spec_from_value(leaf)


def _joined(*parts):
    if parts[0] is None:
        return None
    if isinstance(parts[0], tf.SparseTensor):
        return tf.sparse.concat(0, parts)
    return tf.concat(parts, axis=0)
