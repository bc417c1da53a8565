"""Describes the plan of a model from `place_model`."""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Iterator, Sequence

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.plain_text import size
from tfdist_ext._src.placement.apply.plans import Plan
from tfdist_ext._src.placement.layers.coarsening import Unit
from tfdist_ext._src.placement.layers.planning import schedule_of
from tfdist_ext._src.placement.layers.units import Units
from tfdist_ext._src.placement.model.machine import Machine
from tfdist_ext._src.placement.model.schedule import transfers
from tfdist_ext._src.placement.report.facts import DeviceRow, OperationRow, Report

_PLANNED = "_tfdist_ext_planned"


@dataclasses.dataclass(frozen=True)
class _Planned:
    report: Report
    state: object


def _state(model: keras.Model) -> object:
    optimizers = [type(one) for one in compat.innermost_optimizers(model.optimizer)]
    return optimizers, [(weight.shape, weight.dtype, weight.trainable) for weight in model.weights]


def report_of(model: keras.Model) -> Report:
    """Returns the report that `attach` stored, with a note if the model has changed since."""
    if _PLANNED not in vars(model):
        raise ValueError(
            f"Model {model.name!r} was not created by `place_model`. For its training step, call "
            "`explain(model.train_step, (x, y))`, and for its forward pass, `explain(model, x)`."
        )
    planned = vars(model)[_PLANNED]
    if planned.state == _state(model):
        return planned.report
    note = "the weights or the optimizer have changed since `place_model`; these figures describe the earlier model"
    return dataclasses.replace(planned.report, notes=(note, *planned.report.notes))


def attach(model: keras.Model, units: Units, plan: Plan, machine: Machine, devices: Sequence[str]) -> None:
    """Stores the report of a plan in its model."""
    graph, rows, memory = units.graph, [], []
    device_of = {units.by_name[group]: plan.devices[names[0]] for group, names in graph.groups.items()}
    for name in dict.fromkeys([*devices, *plan.devices.values()]):
        nodes = [one for one in graph.operations.values() if plan.devices[one.name] == name]
        held = [unit for unit, device in device_of.items() if device == name]
        peak, limit = plan.peak_bytes[name], machine.device(name).memory_bytes
        rows.append(
            DeviceRow(
                device=name,
                num_operations=len(nodes),
                flops=sum(node.flops for node in nodes),
                variable_bytes=sum(unit.weights for unit in held),
                slot_bytes=sum(unit.slots for unit in held),
                peak_bytes=peak,
                busy_seconds=sum(node.seconds[name] for node in nodes),
            )
        )
        memory.append(
            f"{name}: {size(peak)}{f' of {size(limit)}' if limit < math.inf else ''}, including "
            f"{size(sum(unit.gradients for unit in held))} of gradients and "
            f"{size(sum(unit.activations for unit in held))} of activations"
        )
    report = Report(
        function=model.name,
        devices=tuple(rows),
        operations=tuple(
            OperationRow(name=name, kind="Layer", requested=device, device=device)
            for name, device in plan.devices.items()
        ),
        transfers=tuple(transfers(graph, plan.devices)),
        schedule=schedule_of(graph, plan.devices, machine),
        notes=tuple(units.notes),
        layers=tuple(_ranges(device_of)),
        memory=tuple(memory),
    )
    vars(model)[_PLANNED] = _Planned(report, _state(model))


def _ranges(device_of: dict[Unit, str]) -> Iterator[str]:
    for device, group in itertools.groupby((unit for unit in device_of if unit.weights), device_of.get):
        first, *rest = group
        yield f"{device}: {first.name}" + (f" to {rest[-1].name} ({len(rest) + 1} layers)" if rest else "")
