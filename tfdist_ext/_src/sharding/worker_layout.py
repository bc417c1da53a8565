"""Arranges workers into copies of a model that is split over several of them."""

from __future__ import annotations

import dataclasses

FOR_ANY_MODEL = (
    "To divide the weights of any model as it is, pass `shard_weights=True` to `MultiWorkerMirroredStrategy` instead "
    "of `layout`."
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Layout:
    """How a `MultiWorkerMirroredStrategy` divides its workers between data and model parallelism.

    Consecutive workers hold one copy of the model, so list the workers of a host together. Within a copy,
    the tensor-parallel workers of each stage are consecutive.

    Attributes:
        data: Number of copies of the model, each of which gets a part of the global batch. By default, as many as
            there are workers for.
        tensor: Number of workers over which the tensor-parallel layers of a copy, or of each stage, are split.
        pipeline: Number of stages into which a `PipelineModel` is split.

    Raises:
        ValueError: A size is not a positive integer.

    Example:
        >>> Layout(tensor=2, pipeline=2).num_copies(num_workers=8)
        2
    """

    data: int | None = None
    tensor: int = 1
    pipeline: int = 1

    def __post_init__(self) -> None:
        for name, size in vars(self).items():
            if (type(size) is not int or size < 1) and (name, size) != ("data", None):
                raise ValueError(f"Argument `{name}` must be a positive integer; received {size!r}.")

    @property
    def workers_per_copy(self) -> int:
        """Number of workers that hold one copy of the model."""
        return self.tensor * self.pipeline

    def num_copies(self, num_workers: int) -> int:
        """Returns the degree of data parallelism on a cluster.

        Raises:
            ValueError: The layout does not fit that number of workers.
        """
        copies, rest = divmod(num_workers, self.workers_per_copy)
        if rest or not copies or self.data not in (None, copies):
            needed = (self.data or 1) * self.workers_per_copy
            raise ValueError(
                f"{self} requires {'' if self.data else 'a multiple of '}{needed} workers; the cluster has "
                f"{num_workers}. Change the layout, or start the script with `tfdist-ext run --workers {needed}`."
            )
        return copies
