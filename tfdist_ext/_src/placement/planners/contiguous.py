"""Cuts the groups of a graph, in their order, into one range for each device.

List planners fill a device during the forward pass, and then have no room for its backward pass. This one reserves that
room, and finds the cheapest cuts by dynamic programming.
"""

from __future__ import annotations

import numpy as np

from tfdist_ext._src.placement.graph.operations import OperationGraph
from tfdist_ext._src.placement.model.machine import Machine

# Seconds that stand for a missing byte, and for a full device. The second only breaks ties, in favor of balance.
_EXCESS_COST, _FULLNESS_COST = 1.0, 1e-9


def place(graph: OperationGraph, machine: Machine) -> dict[str, str]:
    """Returns the device of each operation. If no cuts fit, it takes those that miss the fewest bytes."""
    device_of = {group: graph.pinned_device_of(group) or "" for group in graph.groups}
    free = [group for group, device in device_of.items() if not device]
    nodes = {group: [graph.operations[name] for name in names] for group, names in graph.groups.items()}
    resident = {group: sum(one.resident_bytes for one in members) for group, members in nodes.items()}
    held = np.cumsum([0, *(resident[group] for group in free)])
    temporary = np.array([max(sum(one.output_bytes) for one in nodes[group]) for group in free])
    cut_bytes, cut_seconds = _cuts(graph, machine, free)
    # A group also runs beside the tensors that enter it or pass it by.
    temporary = temporary + np.maximum(cut_bytes[:-1], cut_bytes[1:]) / 2
    costs, starts = np.array([0.0, *[np.inf] * len(free)]), []
    for device in machine.devices:
        fixed = sum(resident[group] for group, name in device_of.items() if name == device.name)
        busy = np.cumsum([0, *(sum(device.seconds(one) for one in nodes[group]) for group in free)])
        before, start = costs.copy(), np.arange(len(costs))
        for end in range(1, len(costs)):
            needed = fixed + held[end] - held[:end] + cut_bytes[:end] / 2
            needed += np.maximum.accumulate(temporary[:end][::-1])[::-1]
            tried = before[:end] + cut_seconds[:end] + busy[end] - busy[:end]
            tried += _EXCESS_COST * np.maximum(needed - device.memory_bytes, 0)
            tried += _FULLNESS_COST * (needed / device.memory_bytes) ** 2
            if tried.min() < costs[end]:
                costs[end], start[end] = tried.min(), tried.argmin()
        starts.append(start)
    end = len(free)
    for device, start in zip(reversed(machine.devices), reversed(starts), strict=True):
        device_of.update(dict.fromkeys(free[start[end] : end], device.name))
        end = start[end]
    return {name: device_of[graph.group_of(name)] for name in graph.operations}


def place_evenly(graph: OperationGraph, machine: Machine) -> dict[str, str]:
    """Returns the device of each operation if all ranges have the same number of groups."""
    free = [group for group in graph.groups if graph.pinned_device_of(group) is None]
    devices = machine.devices
    device_of = {group: devices[index * len(devices) // len(free)].name for index, group in enumerate(free)}
    return {
        name: graph.pinned_device_of(group) or device_of[group]
        for group, names in graph.groups.items()
        for name in names
    }


def _cuts(graph: OperationGraph, machine: Machine, groups: list[str]) -> tuple[np.ndarray, np.ndarray]:
    """Returns the bytes and the seconds of what crosses a cut before each group, in both directions."""
    position = {name: index for index, group in enumerate(groups) for name in graph.groups[group]}
    spans: dict[tuple[str, int, int], list[int]] = {}
    for edge in graph.edges:
        if edge.producer in position and edge.consumer in position and not edge.is_control:
            key = edge.producer, edge.output, edge.num_bytes
            spans.setdefault(key, [position[edge.producer]]).append(position[edge.consumer])
    num_bytes, seconds = np.zeros((2, len(groups) + 1))
    for (_, _, size), span in spans.items():
        num_bytes[min(span) + 1 : max(span) + 1] += size
        seconds[min(span) + 1 : max(span) + 1] += machine.link.seconds(size)
    return num_bytes, seconds
