"""What runs on a worker to predict?"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import worker_draws
from tfdist_ext._src.parameter_server.program.batch_program import BatchProgram, Read
from tfdist_ext._src.parameter_server.program.pulled import Pulled, PullPlan
from tfdist_ext._src.parameter_server.program.undivided import CannotDivide, check_keeps_seeds
from tfdist_ext._src.parameter_server.program.worker_capture import WorkerCapture
from tfdist_ext._src.parameter_server.program.worker_device import StepOperations, Target
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.inputs import batches


class PredictProgram(BatchProgram):
    """The traced `predict_step` of a model, run on a worker.

    Args:
        model: Keras model, built.
        batch_spec: Structure of specs of one batch.
        target: Where and how workers run the step.
        transfer_dtype: Dtype in which variables travel, or None.
    """

    def __init__(self, model, batch_spec, target: Target, transfer_dtype=None):
        super().__init__(batch_spec)
        self._model, self._target = model, target
        self.plan = PullPlan(model.variables, transfer_dtype)
        self.structure = None

    def outputs_for(self, arrays: Sequence[Any]) -> Any:
        """Returns the fetched outputs of one batch in the structure that `predict_step` returned."""
        return tf.nest.pack_sequence_as(
            self.structure, list(map(tf.constant, arrays)), expand_composites=True
        )

    def _trace(self, read: Read, source_spec: Any) -> Any:
        """Returns `(source,) -> flat outputs`."""
        return tf.function(lambda source: self._compute(read(source)), autograph=False).get_concrete_function(
            source_spec
        )

    def _compute(self, data):
        compat.return_early()
        pulled = Pulled(self.plan, self.plan.read_on_ps(), tf.compat.v1.get_default_graph())
        place = replica_state.ReplicaState(None, 0, 1, pulled=pulled)
        data = keras.tree.map_structure(batches.none_for_optional, data)
        operations = StepOperations(self._target, data)
        with (
            worker_draws.in_inference(),
            operations.recording(),
            WorkerCapture(pulled).recording(place) as replica,
            compat.tracing_inner_functions_anew(),
        ):
            outputs = self._model.predict_step(data)
        check_keeps_seeds(replica.capture.assigned.values())
        for variable in replica.capture.assigned.values():
            raise CannotDivide(f"It assigns `{variable.path}`, so its batches are computed in order.")
        pulled.complete_lookups()
        self.structure = outputs
        flat = [tf.convert_to_tensor(leaf) for leaf in tf.nest.flatten(outputs, expand_composites=True)]
        return operations.finish(flat, pulled.varying)
