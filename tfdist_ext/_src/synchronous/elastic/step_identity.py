"""Detects workers that joined with a different step than the group's.

A worker that catches up runs the code between Keras loops without the group's weights, so the constants that it derives
from them can differ. Distributed graphs differ between workers by design, so workers compare a trace of the step for
one replica.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors, task_comparison
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.data import file_samples, graph_fingerprints
from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.keras import analyzed_steps
from tfdist_ext._src.synchronous.consistency import values
from tfdist_ext._src.synchronous.elastic.dataset import StepInput
from tfdist_ext._src.synchronous.elastic.job import Job

_USE_CHECKPOINTS = (
    "A worker that catches up runs the code between `fit` calls without the trained weights. Pass a checkpoint "
    "callback to each `fit`"
)
_STEP_REMEDY = f"{_USE_CHECKPOINTS}, or keep such values in variables"


@dataclasses.dataclass
class StepIdentity:
    """What a step computes from a batch.

    Attributes:
        fingerprint: Of the operations and constants of the step and its preprocessing. None if the step cannot be
            traced, or if it differs between workers that started together.
        variables: The shared numeric variables that the step uses, in the order of first use.
        calls_python: Whether the step or its preprocessing calls Python, whose constants the fingerprint lacks.
    """

    fingerprint: str | None
    variables: list[tf.Variable]
    calls_python: bool = False

    def with_preprocessing(self, form: StepInput) -> StepIdentity:
        """Returns the identity of this step together with the preprocessing of an input."""
        own, graphs = self.fingerprint, form.preprocessing_graphs
        return StepIdentity(
            own and own + graph_fingerprints.of_graphs(graphs),
            self.variables,
            self.calls_python or _calls_python(graphs),
        )

    @classmethod
    def of(cls, model: keras.Model, method: str, form: StepInput) -> StepIdentity:
        """Traces a step of a built model. Does not communicate."""
        strategy = model.distribute_strategy
        graph = analyzed_steps.graph_of(strategy, model, method, form.batch_spec, form.batch_size)
        if graph is None:
            return cls(None, [])
        used = map(strategy.extended.value_container, compat.captured_variables(graph))
        shared = {
            id(one): one for one in used if one.dtype != tf.string and not fingerprints.is_excluded(one)
        }
        return cls(graph_fingerprints.of_graphs([graph]), list(shared.values()), _calls_python([graph]))

    def require_equal(self, leader: str | None, group: ProcessGroup, has_missed_weights: bool) -> None:
        """Raises `ConfigurationMismatchError` if the leader's step differs from this one, or may do so unnoticed."""
        if has_missed_weights and (leader is None or self.calls_python):
            difference = "skipped a `fit`, and a step that cannot be compared, such as one that calls Python"
            raise mismatch(group, "model_step", difference, _USE_CHECKPOINTS)
        if leader is None:
            self.fingerprint = None
        elif self.fingerprint != leader:
            difference = "different constants or operations in its step or preprocessing"
            raise mismatch(group, "model_step", difference, _STEP_REMEDY)

    def compare(
        self, group: ProcessGroup, job: Job, batch: str, known: Callable[[], Iterable[tf.Variable]]
    ) -> None:
        """Checks the members that joined in an earlier pass, whose step may be new. Runs on every member.

        Args:
            group: The members, leader first.
            job: This worker's place in the job.
            batch: The fingerprint of the next batch.
            known: Returns the variables that are already equal. The leader's values are broadcast for the others.

        Raises:
            ConfigurationMismatchError: On a worker that has joined, if its step or batch is not the leader's.
        """
        members = task_comparison.gather(
            group, [job.has_joined, self.fingerprint, batch], name="elastic/step"
        )
        if len({fingerprint for joined, fingerprint, _ in members if not joined}) > 1:
            self.require_equal(None, group, job.has_missed_weights)
            return
        _, fingerprint, expected_batch = members[0]
        if job.has_joined:
            self.require_equal(fingerprint, group, job.has_missed_weights)
            if batch != expected_batch:
                raise mismatch(group, "input", "a different batch for this step", _STEP_REMEDY)
        if fingerprint is not None and any(joined for joined, *_ in members):
            ids = set(map(id, known()))
            others = [variable for variable in self.variables if id(variable) not in ids]
            found = task_comparison.gather(group, list(map(values.fingerprint, others)), name="elastic/step")
            for variable, *summaries in zip(others, *found, strict=False):
                if len(set(summaries)) > 1:
                    values.broadcast(variable, group)


def compare_files(group: ProcessGroup, has_joined: bool, files: file_samples.Samples) -> None:
    """Compares the input files of a pass. Runs on every member.

    Raises:
        ConfigurationMismatchError: On all members if those that started together differ, else on one that has joined.
    """
    if task_comparison.is_same(group, files, name="elastic/files"):
        return
    members = task_comparison.gather(group, [has_joined, files], name="elastic/files/details")
    ranks = [rank for rank, (joined, _) in enumerate(members) if not joined] or [0]
    ranks += [group.rank] if has_joined else []
    records = task_comparison.records_of(group)
    file_samples.require_same([records[rank] for rank in ranks], [members[rank][1] for rank in ranks])


def mismatch(
    group: ProcessGroup, field: str, difference: str, remedy: str
) -> errors.ConfigurationMismatchError:
    """Returns the error of a worker that differs from the leader, which is the group's first task."""
    leader, own = group.task_names[0], group.task_names[group.rank]
    return errors.ConfigurationMismatchError(
        f"{own} cannot join {leader}, because it has {difference}. The other workers continue to train. {remedy}.",
        field=field,
        tasks=(leader, own),
    )


def _calls_python(graphs: Iterable[tf.Graph]) -> bool:
    return any(
        "PyFunc" in op.type for graph in graphs for op in source_lines.with_inner(graph.get_operations())
    )
