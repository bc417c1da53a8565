"""Races `fit` with one and with many steps per execution against stock TensorFlow with the same number."""

from __future__ import annotations

import functools
import statistics
from collections.abc import Iterator

import tfdist_ext
from benchmarks.parameter_server_contestants import Fit, medians, race
from benchmarks.parameter_server_models import (
    DENSE_MODELS,
    STEPS_PER_EXECUTION,
    Size,
    dense_batch,
    dense_model,
    endless,
)
from benchmarks.stock_cluster import OwnServers, StockCluster


def measure_executions(size: Size) -> Iterator[dict]:
    """Yields one result for each model."""
    strategy = tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.Asynchronous())
    with StockCluster(strategy.num_workers, strategy.num_ps) as stock:
        for name in size.dense_models:
            make_model, make_data = (
                functools.partial(dense_model, *DENSE_MODELS[name]),
                endless(*dense_batch(name)),
            )
            single = Fit(strategy, make_model, make_data())
            many = Fit(strategy, functools.partial(make_model, STEPS_PER_EXECUTION), make_data())
            rates = race(
                {"single": single, "many": many, "stock": OwnServers(stock, name, STEPS_PER_EXECUTION)},
                num_rounds=size.num_rounds,
                turn_seconds=size.turn_seconds,
                warm_up_steps=size.warm_up_steps,
                multiple=STEPS_PER_EXECUTION * strategy.num_workers,
            )
            median = medians(rates)
            yield {
                "case": f"executions {name}",
                "steps_per_execution": STEPS_PER_EXECUTION,
                "updates_per_second": median["many"],
                "stock_updates_per_second": median["stock"],
                "single_step_updates_per_second": median["single"],
                "ratio_to_stock": median["many"] / median["stock"],
                "ratio_to_single_steps": median["many"] / median["single"],
                "chief_cpu_ms": statistics.median(many.chief_cpu_ms[-size.num_rounds :]),
                "single_step_chief_cpu_ms": statistics.median(single.chief_cpu_ms[-size.num_rounds :]),
                "updates_per_second_by_round": rates["many"],
            }
