"""How does a model predict on the rows of all replicas?"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.data import batches
from tfdist_ext.keras_seams import analyzed_steps, building, replica_state
from tfdist_ext.keras_seams.recorder import Recorder, RecordingScope
from tfdist_ext.step_analysis.verdict import Verdict
from tfdist_ext.synchronous import features
from tfdist_ext.synchronous.gradients.path import GradientPath
from tfdist_ext.synchronous.steps import contribution, step_batches, xla
from tfdist_ext.synchronous.steps.distributed_step import DistributedStep
from tfdist_ext.synchronous.tables.variable import over_workers


class PredictStep(DistributedStep):
    """`model.predict_step` under a synchronous strategy; rows come back in the order of the input.

    What layers assign is committed once, as in training: a seed generator moves on.

    Args:
        model: Keras model.
    """

    applies_in_place = False

    def __init__(self, model):
        self.model = model
        self._verdict = Verdict()
        self._verdicts: dict[str, Verdict] = {}

    @property
    def verdict(self) -> Verdict:
        """The analysis of the latest trace."""
        return self._verdict

    def __call__(self, data):
        """Predicts on one replica alone."""
        return self.python_step(data)

    def python_step(self, data):
        """The model's own `predict_step`."""
        return compat.inlined(self.model.predict_step)(data)

    def run_distributed(self, strategy, args):
        """Returns the outputs of the global batch, on every worker."""
        (data,) = args
        extended = strategy.extended
        if strategy.num_replicas_in_sync == 1:
            return extended.call_for_each_replica(self.python_step, args=(data,))
        data, rows, may_be_empty = step_batches.as_replica_batches(strategy, data)
        specs = tf.nest.map_structure(step_batches.spec_of_rows, data)
        building.build_layers(self.model, strategy, specs)
        if repr(specs) not in self._verdicts:
            verdict = self._verdicts[repr(specs)] = analyzed_steps.verdict_of(
                strategy, self.model, "predict_step", specs
            )
            analyzed_steps.report(self.model, "predict_step", verdict, strategy.num_replicas_in_sync)
        self._verdict = self._verdicts[repr(specs)]
        if self._verdict.needs_whole_batch:
            data, rows = step_batches.all_on_the_first(
                strategy, data, rows, self._verdict.needs_static_shapes
            )
            may_be_empty = True
        structures: dict = {}
        plans: dict = {}
        per_replica = extended.call_for_each_replica(
            lambda batch: self._predict_on_replica(strategy, batch, rows, may_be_empty, structures, plans),
            args=(data,),
        )
        num_local = len(extended.worker_devices)
        flat = [[value] if num_local == 1 else list(value.values) for value in per_replica]
        num_outputs = len(tf.nest.flatten(structures[0]))
        gathered = extended.gather_replicas(flat[:num_outputs])
        if plans:
            _assign(extended, plans[0], flat[num_outputs:])
        return tf.nest.pack_sequence_as(structures[0], gathered)

    def _predict_on_replica(self, strategy, data, rows, may_be_empty, structures, plans):
        local = compat.local_replica(tf.distribute.get_replica_context())
        replica = strategy.state_of_this_replica(rows)
        is_first = step_batches.is_first_with_rows(rows, replica.index)
        verdict = replica.verdict = self._verdict
        replica.is_whole = replica.has_whole_batch = verdict.needs_whole_batch
        specs: list = []

        has_shards = any(over_workers(variable) is not None for variable in self.model.variables)

        def run(batch):
            return (xla.clustered if has_shards else xla.compiled)(self.model, lambda: trace(batch))

        def trace(batch: object) -> list[tf.Tensor]:
            recorder = Recorder(None, in_place=False)
            scope = RecordingScope(recorder, ())
            with replica_state.entered(replica), scope, features.on_replica(strategy.extended.features):
                outputs = self.python_step(batch)
            structures[local] = outputs
            flat = [
                leaf if isinstance(leaf, tf.RaggedTensor) else tf.convert_to_tensor(leaf)
                for leaf in tf.nest.flatten(outputs)
            ]
            specs[:] = [tf.type_spec_from_value(tensor) for tensor in flat]
            updates = []
            if scope.assigned:
                updates, plans[local] = contribution.pack(
                    replica, is_first, recorder, scope, None, tf.zeros([], tf.int64)
                )
            return [*flat, *updates]

        if not may_be_empty:
            replica.has_rows = None
            return step_batches.listed(run(data))
        always_runs = tf.executing_eagerly() or verdict.writes_variables or has_shards
        if verdict.writes_tables:
            always_runs = step_batches.updates_tables(local, always_runs)
        if always_runs:
            tensors = run(
                data if verdict.needs_whole_batch else step_batches.rows_or_zeros(replica.has_rows, data)
            )
            count = tf.where(replica.has_rows, tf.int32.max, 0)
            return [tensor[:count] for tensor in tensors[: len(specs)]] + tensors[len(specs) :]
        has_rows, replica.has_rows = replica.has_rows, None

        def empty():
            updates = contribution.zeros_of(plans[local], replica.num_rows) if local in plans else []
            return [batches.empty_batch(spec) for spec in specs] + updates

        return step_batches.listed(
            tf.cond(has_rows, step_batches.in_this_name_scope(lambda: run(data)), empty)
        )


def _assign(extended, plan, per_replica) -> None:
    summed = GradientPath(extended, None).finish((), per_replica, "prediction")

    def update(local):
        values = [value[local] for value in summed]
        for variable, value in contribution.new_values(plan, values[: len(plan.updates)], values[-1][0]):
            variable.assign(value)

    extended.update_each_local_replica(update)
