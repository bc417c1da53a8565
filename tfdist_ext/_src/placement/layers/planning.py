"""Chooses the device of each layer, and moves tables to the host until the rest fits."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import math
from collections.abc import Mapping, Sequence

from tfdist_ext._src.base.plain_text import size
from tfdist_ext._src.placement.apply.plans import InfeasiblePlacementError, Plan, plan_of_schedule
from tfdist_ext._src.placement.graph.operations import OperationGraph
from tfdist_ext._src.placement.layers.coarsening import Unit
from tfdist_ext._src.placement.model.machine import Machine
from tfdist_ext._src.placement.model.schedule import Schedule, simulate
from tfdist_ext._src.placement.planners import contiguous, plan_graph

# A scattered placement must beat consecutive ranges by more than the error of the cost model.
_MIN_GAIN = 1.1


def schedule_of(graph: OperationGraph, placement: Mapping[str, str], machine: Machine) -> Schedule:
    """Predicts a step during all of which each device holds the resident bytes of its layers."""
    operations = [dataclasses.replace(one, resident_bytes=0) for one in graph.operations.values()]
    transient = OperationGraph(operations, graph.edges)
    peaks = dict(simulate(transient, placement, machine, list(graph.operations)).peak_bytes)
    for name, operation in graph.operations.items():
        peaks[placement[name]] += operation.resident_bytes
    return dataclasses.replace(simulate(transient, placement, machine), peak_bytes=peaks)


def plan_layers(
    graph: OperationGraph, units: Mapping[str, Unit], machine: Machine, devices: Sequence[str], host: str
) -> Plan:
    """Returns a plan that fits.

    Args:
        graph: The nodes of a step.
        units: The unit of each group.
        machine: All devices, with their memory.
        devices: Those that may receive layers.
        host: The device that may also receive tables.

    Raises:
        InfeasiblePlacementError: No placement that was tried fits.
    """
    chosen = Machine(devices=[machine.device(name) for name in devices])
    limits = [device.memory_bytes for device in chosen.devices]
    outside = {
        name: unit.pinned for name, unit in units.items() if unit.pinned and unit.pinned not in devices
    }
    tables = sorted((unit for unit in units.values() if unit.is_table and host not in devices), key=_needed)

    def completed(placement: Mapping[str, str], method: str) -> Plan:
        whole = {name: outside.get(one.group) or placement[name] for name, one in graph.operations.items()}
        return plan_of_schedule(graph, whole, schedule_of(graph, whole, machine), method)

    while True:
        inside = [unit for name, unit in units.items() if name not in outside]
        may_fit = sum(unit.resident_bytes for unit in inside) <= sum(limits)
        may_fit &= all(_needed(unit) <= max(limits) for unit in inside)
        if may_fit or not tables:
            part = _without(graph, outside)
            alone = completed(
                {name: one.pinned or devices[0] for name, one in part.operations.items()}, "one device"
            )
            if not _excess(alone, machine):
                return alone
            ranges = completed(contiguous.place(part, chosen), "contiguous")
            even = completed(
                contiguous.place_evenly(part, chosen), "even"
            )  # It can overlap more of the updates.
            candidates = [(one.predicted_seconds / _MIN_GAIN, one) for one in (ranges, even)]
            reserve = max((unit.temporaries for unit in inside), default=0)
            for method, reserved in (("heft", 0), ("auto", 0), ("auto", reserve)) if may_fit else ():
                with contextlib.suppress(InfeasiblePlacementError):
                    found = completed(_scattered(part, chosen, method, reserved), method)
                    candidates.append((found.predicted_seconds, found))
                if fitting := [pair for pair in candidates if not _excess(pair[1], machine)]:
                    return min(fitting, key=lambda pair: pair[0])[1]
            if not tables:
                for order in _other_orders(chosen):
                    if not _excess(found := completed(contiguous.place(part, order), "contiguous"), machine):
                        return found
                raise _error(graph, units, ranges, machine)
        outside[tables.pop().name] = host


def _other_orders(machine: Machine) -> list[Machine]:
    """Returns the devices with the largest at each position in turn, because ranges follow the order of devices."""
    largest, *others = sorted(machine.devices, key=lambda device: -device.memory_bytes)
    if all(device.memory_bytes == largest.memory_bytes for device in others):
        return []
    return [Machine(devices=[*others[:index], largest, *others[index:]]) for index in range(len(others) + 1)]


def _needed(unit: Unit) -> int:
    return unit.resident_bytes + unit.temporaries


def _scattered(graph: OperationGraph, machine: Machine, method: str, reserve: int) -> Mapping[str, str]:
    """Runs the general planners. With a reserve for temporaries on each device, they count only resident bytes."""
    if reserve:
        operations = [dataclasses.replace(one, output_bytes=()) for one in graph.operations.values()]
        graph = OperationGraph(operations, graph.edges)
        smaller = [
            dataclasses.replace(d, memory_bytes=max(1, d.memory_bytes - reserve)) for d in machine.devices
        ]
        machine = Machine(devices=smaller)
    return plan_graph(graph, machine, method).devices


def _without(graph: OperationGraph, groups: Mapping[str, str]) -> OperationGraph:
    """Returns the graph without some groups. What they send counts as resident where it first arrives."""
    kept = {name: one for name, one in graph.operations.items() if one.group not in groups}
    arrivals = {
        (e.producer, e.output): e
        for e in reversed(graph.edges)
        if e.producer not in kept and e.consumer in kept
    }
    for edge in arrivals.values():
        one = kept[edge.consumer]
        kept[one.name] = dataclasses.replace(one, resident_bytes=one.resident_bytes + edge.num_bytes)
    return OperationGraph(
        kept.values(), [e for e in graph.edges if e.producer in kept and e.consumer in kept]
    )


def _excess(plan: Plan, machine: Machine) -> collections.Counter[str]:
    missing = {one.name: plan.peak_bytes[one.name] - one.memory_bytes for one in machine.devices}
    return collections.Counter({name: math.ceil(value) for name, value in missing.items() if value > 0})


def _error(
    graph: OperationGraph, units: Mapping[str, Unit], plan: Plan, machine: Machine
) -> InfeasiblePlacementError:
    (device, missing), *others = _excess(plan, machine).most_common()
    unit = max(
        (units[graph.group_of(name)] for name, one in plan.devices.items() if one == device), key=_needed
    )
    what = "what is pinned there or was created outside `model_fn`" if unit.pinned else f"layer {unit.name!r}"
    return InfeasiblePlacementError(
        f"The model does not fit: in the best split, {device} lacks {missing:,} bytes ({size(missing)})"
        f"{''.join(f', {name} lacks {value:,}' for name, value in others)}. The largest part on {device} is {what}, "
        f"with {size(unit.weights)} of weights, {size(unit.slots)} of optimizer slots, {size(unit.gradients)} of "
        f"gradients, {size(unit.activations)} of activations and {size(unit.temporaries)} of temporary tensors. "
        "Add a device, raise `memory_bytes`, or use a smaller batch. A single layer is never split.",
        device=device,
        missing_bytes=missing,
    )
