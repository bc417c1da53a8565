"""Translates the `elastic` argument of a `ParameterServerStrategy` into the parts of its engine."""

from __future__ import annotations

import math

from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.collectives.elastic.options import Elastic, of_launcher
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.evictor import Evictor
from tfdist_ext._src.parameter_server.update_policies.policies import Synchronous


def resolve(elastic: Elastic | None) -> Elastic | None:
    """Returns the argument, or else the launcher's options.

    Raises:
        ValueError: The argument has the wrong type, or asks for restart mode.
    """
    if elastic is None:
        bounds = elastic_launch.requested()
        return None if bounds is None else of_launcher(*bounds)
    if not isinstance(elastic, Elastic):
        raise ValueError(f"Argument `elastic` must be a `tfdist_ext.Elastic` or None; received {elastic!r}.")
    if elastic.restart:
        raise ValueError(
            "`Elastic(restart=True)` is unsupported with parameter servers, whose workers always restart alone. "
            "Remove `restart`."
        )
    return elastic


def active_workers(elastic: Elastic | None, num_workers: int) -> ActiveWorkers | None:
    """Returns the selection for a cluster of `num_workers`, or None if all workers always train.

    Raises:
        ValueError: The cluster is too small.
    """
    if elastic is None:
        return None
    if elastic.min_workers > num_workers:
        raise ValueError(
            f"`min_workers` must be at most the {num_workers} workers of the cluster; received {elastic.min_workers}."
        )
    return ActiveWorkers(
        min_workers=elastic.min_workers,
        max_workers=min(elastic.max_workers or num_workers, num_workers),
        timeout_seconds=elastic.timeout_seconds,
    )


def evictor(
    elastic: Elastic | None, workers: ActiveWorkers | None, policy: object, too_few_workers: str
) -> Evictor | None:
    """Returns the evictor for one driver, or None without an eviction rule."""
    if elastic is None or elastic.evict is None or workers is None:
        return None
    slowdown_without_spare = 1.0
    if isinstance(policy, Synchronous):
        # Under "wait", another worker computes the missing push after its own, which doubles the step time.
        slowdown_without_spare = {"wait": 2.0, "shrink": 1.0, "fail": math.inf}[too_few_workers]
    return Evictor(elastic.evict, workers, slowdown_without_spare)
