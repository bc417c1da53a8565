"""The extended object of a strategy whose workers regroup in place."""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext import cluster as cluster_lib
from tfdist_ext import compat, errors
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.elastic.session import RECOVERABLE
from tfdist_ext.synchronous.elastic.dataset import ElasticDataset, reject_input
from tfdist_ext.synchronous.elastic.job import Job
from tfdist_ext.synchronous.multi_worker_extended import MultiWorkerExtended
from tfdist_ext.synchronous.tables import variable as tables


class _UnsupportedTableError(errors.TfdistError, NotImplementedError):
    """Survives a build by `fit`, which unwraps a `TfdistError`; `keras.Sequential` swallows the first error."""


class ElasticExtended(MultiWorkerExtended):
    """Has replicas for all workers of TF_CONFIG. Those of absent workers get no examples.

    Nothing communicates outside of Keras' loops, so that a worker can build its model while the others train.
    """

    regroups = True

    def __init__(
        self,
        container_strategy: tf.distribute.Strategy,
        cluster: cluster_lib.ClusterSpecification,
        communication_options: compat.CommunicationOptions,
        job: Job,
    ):
        self.job = job
        membership = types.SimpleNamespace(group=job.session.group)
        super().__init__(container_strategy, cluster, communication_options, lambda _: membership)
        assert self.groups.world is not None
        self.groups.world.quiet_errors = RECOVERABLE

    @property
    def timed_group(self) -> ProcessGroup | None:
        """See `SynchronousExtended.timed_group`."""
        return self.job.session.members

    def _create_variable(self, next_creator: Callable[..., tf.Variable], **kwargs: Any) -> tf.Variable:
        if tables.is_requested(kwargs.get("initial_value"), kwargs.get("colocate_with")):
            raise _UnsupportedTableError(
                "A lost worker takes its shard of a table with it, so `shard_over_workers=True` is unsupported when "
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
