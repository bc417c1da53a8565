"""Counts the passes over the validation data of `fit`, and repeats them after a restart.

They determine the order of later passes if the data reshuffles, including that of training data that shares a shuffle
with it, as the results of `take` and `skip` do.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from tfdist_ext._src.base.contracts import ResumablePass
from tfdist_ext._src.checkpoint.state import earlier_passes
from tfdist_ext._src.checkpoint.state.input_position import (
    InputPosition,
    assign_variables,
    captured_variables,
)
from tfdist_ext._src.checkpoint.state.pass_order import pipelines_of
from tfdist_ext._src.step.loop.epochs import Epochs, Execution


class ValidationPasses:
    """The passes over one validation dataset.

    Args:
        epochs: Keras' iterator of the validation data.
        pipeline: The dataset that it reads.
        training: The position of the training data.
    """

    def __init__(self, epochs: Epochs, pipeline: Any, training: InputPosition) -> None:
        self._dataset, self._pipeline, self._training = epochs.dataset, pipeline, training
        shared = set(map(id, captured_variables(pipelines_of(training.pipeline)).values()))
        variables = captured_variables(pipelines_of(pipeline))
        self._variables = {name: one for name, one in variables.items() if id(one) not in shared}
        # For each pass, the number of training passes that were opened before it, and the batches requested from it.
        self._passes: list[list[int]] = []
        self._num_replayed = 0
        self._restored_values: dict[str, Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        self._passes.append([self._training.num_opened, 0])
        return iter(self._dataset)

    def counted(self, executions: Iterator[Execution]) -> Iterator[Execution]:
        """Counts the batches that one validation requests."""
        for begin, end, iterator in executions:
            current = self._passes[-1]
            current[1] = end + 1
            yield begin, end, iterator
            if isinstance(iterator, ResumablePass):
                current[1] = iterator.num_local_reads or current[1]

    def state(self) -> dict[str, Any]:
        """Returns the passes as plain data."""
        values = self._restored_values or {name: one.numpy() for name, one in self._variables.items()}
        return {"passes": [list(one) for one in self._passes], "variables": values}

    def load(self, state: Mapping[str, Any]) -> None:
        """Takes over the result of `state`, whose passes `replay` then repeats."""
        self._passes, self._restored_values = [list(one) for one in state["passes"]], state["variables"]

    def replay(self, num_training_passes: int) -> None:
        """Repeats the loaded passes that began when at most so many training passes had been opened."""
        if self._restored_values is None:
            return
        due = [asked for before, asked in self._passes[self._num_replayed :] if before <= num_training_passes]
        earlier_passes.replay(self._dataset, self._pipeline, due, is_quiet=True)
        self._num_replayed += len(due)
        if self._num_replayed == len(self._passes):
            assign_variables(self._variables, self._restored_values)
            self._restored_values = None
