"""The extended object of a strategy whose workers regroup in place."""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.collectives.elastic.active_group import CUSTOM_LOOP
from tfdist_ext._src.collectives.elastic.session import RECOVERABLE
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.synchronous import sharded_variable
from tfdist_ext._src.synchronous.elastic.dataset import ElasticDataset, reject_input
from tfdist_ext._src.synchronous.elastic.job import Job
from tfdist_ext._src.synchronous.features import StepFeature
from tfdist_ext._src.synchronous.multi_worker_extended import MultiWorkerExtended
from tfdist_ext._src.synchronous.steps import step_batches


class _UnsupportedTableError(errors.TfdistError, NotImplementedError):
    """Survives a build by `fit`, which unwraps a `TfdistError`; `keras.Sequential` swallows the first error."""


class _Transactions(StepFeature):
    """Rejects steps that cannot be repeated after the loss of a worker."""

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        if not is_keras_step:
            raise NotImplementedError(CUSTOM_LOOP)
        return call(arguments)


class ElasticExtended(MultiWorkerExtended):
    """Has replicas for all workers of TF_CONFIG. Those of absent workers get no examples.

    Nothing communicates outside of Keras' loops, so that a worker can build its model while the others train.
    """

    regroups = True

    def __init__(
        self,
        container_strategy: tf.distribute.Strategy,
        cluster: ClusterSpecification,
        communication_options: compat.CommunicationOptions,
        job: Job,
    ):
        self.job = job
        membership = types.SimpleNamespace(group=job.session.group)
        super().__init__(container_strategy, cluster, communication_options, lambda _: membership)
        assert self.groups.world is not None
        self.groups.world.quiet_errors = RECOVERABLE
        self.features = [_Transactions(), *self.features]

    def shares_of_single_batch(self) -> Shares:
        """See `SynchronousExtended`. Elastic workers compute a single batch alone."""
        return self.pacing.among([self.worker_index])

    def replica_for_whole_batch(self, rows: tf.Tensor) -> tf.Tensor:
        """See `SynchronousExtended`. The first worker may be absent."""
        return step_batches.first_with_rows(rows)

    @property
    def timed_group(self) -> ProcessGroup | None:
        """See `SynchronousExtended.timed_group`."""
        return self.job.session.members

    def _create_variable(self, next_creator: Callable[..., tf.Variable], **kwargs: Any) -> tf.Variable:
        if sharded_variable.is_requested(kwargs.get("initial_value"), kwargs.get("colocate_with")):
            raise _UnsupportedTableError(
                "A table's shard is lost with its worker, so `shard_over_workers=True` is unsupported when "
                "elastic workers regroup in place. Pass `Elastic(..., restart=True)`."
            )
        return super()._create_variable(next_creator, **kwargs)

    def _get_variable_creator_initial_value(
        self, replica_id: int, device: str, primary_var: Any, **kwargs: Any
    ) -> Any:
        return compat.MirroredExtended._get_variable_creator_initial_value(
            self, replica_id=replica_id, device=device, primary_var=primary_var, **kwargs
        )

    def _experimental_distribute_dataset(self, dataset: tf.data.Dataset, options: Any) -> ElasticDataset:
        strategy = self._container_strategy()
        return ElasticDataset(dataset, strategy, strategy.keras_hooks.open_context)

    def _distribute_datasets_from_function(self, dataset_fn: Any, options: Any) -> None:
        reject_input("`distribute_datasets_from_function`", "Pass a dataset of global batches to `fit`")
