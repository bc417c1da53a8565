"""How do workers compute the loss and the gradient of all rows?

Each batch of the data is a portion, computed by whoever is free. The parameter servers sum the portions in the order of
the data, so that no bit depends on who was fast, slow or killed.
"""

from __future__ import annotations

import contextlib
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.engine.ordered_reader import OrderedReader
from tfdist_ext._src.parameter_server.keras_loop import build
from tfdist_ext._src.parameter_server.lbfgs.line_search import Trial
from tfdist_ext._src.parameter_server.lbfgs.vectors import ServerVectors
from tfdist_ext._src.parameter_server.program import aggregation
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS, ReceivedPush
from tfdist_ext._src.parameter_server.program.logs import LogReading
from tfdist_ext._src.parameter_server.program.packing import on_their_ps
from tfdist_ext._src.parameter_server.program.pulled import shards_of
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.program.worker_device import Target
from tfdist_ext._src.step.keras import analyzed_steps


class _Noting(keras.optimizers.SGD):
    """Stands for the compiled optimizer while a step is traced: its gradients are recorded, and so is the loss."""

    def __init__(self):
        super().__init__(name="lbfgs")
        self.loss: Any = None

    def scale_loss(self, loss):
        """See `keras.Optimizer`."""
        self.loss = loss
        return loss


class WholeGradient:
    """The loss of a model over all rows, and its gradient.

    Runs on: the chief.

    Args:
        strategy: `ParameterServerStrategy`.
        model: Compiled Keras model.
        data: `WorkerDataset`, finite.
        num_pairs: See `ServerVectors`.

    Attributes:
        vectors: `ServerVectors`.
        rounding: By which share of it the loss may be wrong.

    Raises:
        ValueError: The loss is not the same each time, or does not add up over batches.
    """

    def __init__(self, strategy, model, data: WorkerDataset, num_pairs: int):
        self._strategy, self._model, self._data = strategy, model, data
        self._noting = _Noting()
        self.rounding = 0.0
        with compat.replaced(model, optimizer=self._noting):
            build(model, strategy, None, data.element_spec)
        # The loss travels as the gradient of a variable of its own, and adds up as gradients do.
        self._of_loss = keras.optimizers.SGD(name="lbfgs_loss")
        with strategy.scope():
            self._loss = keras.Variable(0.0, dtype="float64", name="lbfgs_loss")
        self._program = self._traced_program()
        self.vectors = ServerVectors(model.trainable_variables, num_pairs)
        self._logs: Any = None
        specs, pair = self._program.bucket_specs(), tf.TensorSpec([], tf.int64)
        self._look = tf.function(self._look_at, autograph=False).get_concrete_function(specs)
        self._take = tf.function(self._take_in, autograph=False).get_concrete_function(specs, pair)

    def _step(self, data):
        with contextlib.ExitStack() as stack:
            stack.enter_context(compat.replaced(self._model, optimizer=self._noting))
            for layer in compat.layers_of(self._model):
                if isinstance(layer, keras.layers.BatchNormalization):
                    # There are too few steps for a moving mean: the last one alone makes the statistics.
                    stack.enter_context(compat.replaced(layer, momentum=0.0))
            self._noting.loss = None
            logs = self._model.train_step(data)
        if self._noting.loss is None:
            raise ValueError(
                f"`train_step` of model `{self._model.name}` does not pass its loss to "
                "`self.optimizer.scale_loss`, so L-BFGS cannot identify the objective. Call it on the loss before "
                "the gradient is taken."
            )
        self.rounding = float(np.finfo(self._noting.loss.dtype.as_numpy_dtype).eps)
        self._of_loss.apply([tf.cast(self._noting.loss, tf.float64)], [self._loss])
        return logs

    def _traced_program(self) -> TrainProgram:
        model, spec = self._model, self._data.element_spec
        verdict = analyzed_steps.verdict_without_exchange(self._strategy, model, spec, self._step)
        program = TrainProgram(
            self._strategy, self._step, spec, [*model.variables, *model.metrics_variables], model.metrics,
            trains=True, sends_at_once=True, merges=True, verdict=verdict, target=Target.of(self._strategy, model),
        )  # fmt: skip
        program.trace(fed_by_chief=True)
        if program.traced.uses_stream_index:
            raise ValueError(
                f"Model `{model.name}` draws random numbers in training (a dropout or noise layer, perhaps), but "
                "L-BFGS needs a deterministic loss. Remove those layers, or train with `fit`."
            )
        if program.traced.merging is None:
            raise ValueError(
                f"The losses of model `{model.name}` are neither all means nor all sums over examples, so batch "
                "losses cannot be combined into the loss of the dataset. Use the same `reduction` for all, no "
                "regularizer with sums, and no collective, as in `BatchNormalization(synchronized=True)`."
            )
        if len(program.layout.applications) != 2:
            raise ValueError(
                f"`train_step` of model `{model.name}` trains with {len(program.layout.applications) - 1} "
                "optimizers; L-BFGS minimizes a single loss."
            )
        return program

    def compute(self) -> list:
        """Computes loss and gradient where the variables are; returns them as one push, on the parameter servers.

        Raises:
            ValueError: There is no row.
            ParameterServerLostError: A ps died.
            WorkersLostError: No worker is left, and none came back in time.
        """
        self._model.reset_metrics()
        strategy = self._strategy
        reader = OrderedReader(
            strategy.worker_threads, WorkerIterator(self._data, 0), self._on_worker,
            strategy.worker_timeout_seconds, strategy.patience_seconds, is_repeated=True,
            active=strategy.active_workers,
        )  # fmt: skip
        total = None
        try:
            while reader.has_next():
                portion = reader.next_result()
                with tf.device(FIRST_PS):
                    total = portion if total is None else self._program.merge(is_on_ps=True)(*total, *portion)
        finally:
            reader.close()
        if self._data.fed_by_chief is None:
            self._data.lengths = reader.lengths  # Nobody has to look for the ends again.
        if total is None:
            raise ValueError("Argument `dataset` is empty. Check its filters and batch size.")
        return list(total)

    def _on_worker(self, worker, batch) -> list:
        outputs = self._program.compute_batch(batch, [], worker.constant(0), [])
        return self._program.divide(outputs)[1]

    def look(self, push: list, step: float) -> Trial:
        """Returns the loss of a push, and the slope of its gradient along the line that `vectors.turn` began.

        Args:
            push: What `compute` returned.
            step: Where on the line it was computed.
        """
        with tf.device(FIRST_PS):
            loss, slope = self._look(push).numpy().tolist()
        return Trial(step, loss, slope)

    def take(self, push: list, pair: int):
        """Makes a push the one from which the next line begins; the variables are where it was computed.

        Args:
            push: What `compute` returned.
            pair: The number of the pair of vectors to keep.

        Returns:
            The products of `ServerVectors.take`, the largest element of the gradient, and the logs of the step.
        """
        with tf.device(FIRST_PS):
            products, largest, *outputs = self._take(push, tf.constant(pair, tf.int64))
        return products.numpy(), float(largest), self._logs.read(outputs)

    # --- on the parameter servers ------------------------------------------------------------------------------------
    def _look_at(self, push):
        received = self._received(push)
        return tf.stack([received.gradient(1, 0)[0], self.vectors.slope(self._gradients(received))])

    def _take_in(self, push, pair):
        received, layout = self._received(push), self._program.layout
        products, largest = self.vectors.take(self._gradients(received), pair)
        updated = aggregation.new_values(layout, [received], None, None, True)
        self._logs = LogReading(aggregation.resolve_logs(layout, [received], None, updated))
        outputs, self._logs.outputs = self._logs.outputs, []
        for variable, value in updated:
            variable.assign(value)
        return [products, largest, *outputs]

    def _received(self, push) -> ReceivedPush:
        layout = self._program.layout
        return layout.unpack(on_their_ps(layout.packing.groups, push))

    def _gradients(self, received: ReceivedPush) -> dict[int, Any]:
        _, variables = self._program.layout.applications[0]
        return {
            id(shard): gradient
            for index, variable in enumerate(variables)
            for shard, gradient in zip(shards_of(variable), received.gradient(0, index), strict=True)
        }
