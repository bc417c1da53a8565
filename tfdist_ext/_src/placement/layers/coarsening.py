"""Merges the operations of a training step into a forward and a backward node for each layer, with their memory."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Mapping, Sequence

from tfdist_ext._src.base.graph_walk import USES_ONLY_SHAPE, VIEWS
from tfdist_ext._src.placement.graph.operations import Edge, Operation, OperationGraph
from tfdist_ext._src.placement.model.machine import Device

_Tensor = tuple[str, int]
_STORES_IN_LIST = ("TensorListPushBack", "TensorListSetItem")


@dataclasses.dataclass(eq=False)
class Unit:
    """Operations and variables that share a device: a layer, or other code. Sizes are in bytes.

    Attributes:
        name: Unique in the model.
        pinned: Its device, if the plan cannot choose it.
        is_table: Whether most of its weights are only read by row.
        activations: What its forward pass keeps for the backward pass.
        temporaries: The most that one of its nodes needs while it runs.
    """

    name: str
    pinned: str | None = None
    is_table: bool = False
    weights: int = 0
    slots: int = 0
    gradients: int = 0
    activations: int = 0
    temporaries: int = 0

    @property
    def resident_bytes(self) -> int:
        """What is reserved for the whole step, since TensorFlow chooses when to apply each gradient."""
        return self.weights + self.slots + self.gradients + self.activations


@dataclasses.dataclass(eq=False)
class _Node:
    name: str
    unit: Unit
    number: int
    members: list[str] = dataclasses.field(default_factory=list)
    outputs: dict[_Tensor, int] = dataclasses.field(default_factory=dict)


class Coarsening:
    """Merges operations, and records activations and temporaries in their units. Scalars are ignored.

    Args:
        graph: The operations, in the order in which they were traced.
        unit_of: The unit of each operation.
        backward: The operations from the first gradient on.

    Attributes:
        uncounted: The operations whose outputs are kept for the backward pass, but have no known size.
    """

    def __init__(self, graph: OperationGraph, unit_of: Mapping[str, Unit], backward: set[str]):
        self._graph, self._unit_of, self._backward = graph, unit_of, backward
        self._nodes: list[_Node] = []
        self._node_of: dict[str, _Node] = {}
        self._inputs: dict[str, list[Edge]] = {}
        self._buffers: dict[_Tensor, _Tensor] = {}
        self._resident: set[_Tensor] = set()
        self.uncounted: list[str] = []
        self._merge()
        self._find_resident_tensors()

    def _merge(self) -> None:
        """Adds each operation to the last node of its unit, unless it depends on a later node."""
        stages: dict[str, list[_Node]] = collections.defaultdict(list)
        for name, operation in self._graph.operations.items():
            unit = self._unit_of[name]
            inputs = [e for e in self._graph.incoming(name) if _is_data(e) and e.producer in self._node_of]
            is_free = operation.kind == "Const" and not operation.requested
            if is_free or not (inputs or any(map(_is_data, self._graph.outgoing(name)))):
                continue
            nodes = stages[stage := f"{unit.name} backward" if name in self._backward else unit.name]
            if not nodes or any(self._node_of[edge.producer].number > nodes[-1].number for edge in inputs):
                nodes.append(_Node(f"{stage} #{len(nodes) + 1}" if nodes else stage, unit, len(self._nodes)))
                self._nodes.append(nodes[-1])
            nodes[-1].members.append(name)
            self._node_of[name], self._inputs[name] = nodes[-1], inputs

    def _buffer(self, producer: str, output: int) -> _Tensor:
        return self._buffers.get((producer, output), (producer, output))

    def _size(self, tensor: _Tensor) -> int:
        return 0 if tensor in self._resident else self._graph.operations[tensor[0]].output_bytes[tensor[1]]

    def _find_resident_tensors(self) -> None:
        operations = self._graph.operations
        # After a sparse update, TensorFlow copies a variable whenever it is read.
        copied = {one.group for one in operations.values() if one.kind.startswith("ResourceScatter")}
        for name, inputs in self._inputs.items():
            operation, unit = operations[name], self._unit_of[name]
            if operation.kind == "ReadVariableOp" and operation.group not in copied:
                self._resident.add((name, 0))
            if operation.kind in (*VIEWS, "Enter", "Exit"):
                for output, edge in enumerate(self._graph.incoming(name)[: len(operation.output_bytes)]):
                    if edge in inputs and self._unit_of[edge.producer] is unit:
                        self._buffers[name, output] = self._buffer(edge.producer, edge.output)
            is_stored = operation.kind in _STORES_IN_LIST
            for edge in inputs:
                buffer = self._buffer(edge.producer, edge.output)
                is_kept = name in self._backward and buffer[0] not in self._backward
                if is_stored or (is_kept and operation.kind not in USES_ONLY_SHAPE):
                    self._unit_of[buffer[0]].activations += self._size(buffer) * operations[buffer[0]].times
                    self._resident.add(buffer)
                    if "float" in edge.dtype and (edge.shape is None or None in edge.shape):
                        self.uncounted.append(buffer[0])

    def _scratch_bytes(self, node: _Node) -> int:
        """Returns the peak of the tensors that only this node uses."""
        exported = {self._buffer(*tensor) for tensor in node.outputs}
        last_use = {
            self._buffer(e.producer, e.output): name for name in node.members for e in self._inputs[name]
        }
        freed: collections.Counter[str] = collections.Counter()
        live = peak = 0
        for name in node.members:
            for output in range(len(self._graph.operations[name].output_bytes)):
                if (tensor := (name, output)) not in self._buffers and tensor not in exported:
                    live += self._size(tensor)
                    freed[last_use.get(tensor, name)] += self._size(tensor)
            peak = max(peak, live)
            live -= freed[name]
        return peak

    def _seconds(self, name: str, device: Device) -> float:
        operation = self._graph.operations[name]
        if operation.kind in (*VIEWS, *USES_ONLY_SHAPE):
            return 0.0
        read = sum(edge.num_bytes for edge in self._inputs[name])
        return device.seconds(operation, 0 if "Gather" in operation.kind else read)

    def graph(self, units: Sequence[Unit], devices: Sequence[Device]) -> OperationGraph:
        """Returns the graph of nodes, with a group for each unit that has operations or variables."""
        edges = {}
        for name, inputs in self._inputs.items():
            for edge in inputs:
                if (source := self._node_of[edge.producer]) is not (target := self._node_of[name]):
                    output = source.outputs.setdefault((edge.producer, edge.output), len(source.outputs))
                    size = edge.num_bytes * self._graph.operations[edge.producer].times
                    edges[source, output, target] = dataclasses.replace(
                        edge, producer=source.name, output=output, consumer=target.name, num_bytes=size
                    )
        first = {node.unit: node for node in reversed(self._nodes)}
        idle = [_Node(unit.name, unit, 0) for unit in units if unit not in first and unit.resident_bytes]
        operations = []
        for node in [*self._nodes, *idle]:
            unit, members = node.unit, [self._graph.operations[name] for name in node.members]
            # The last output has no consumer, so it lives only while the node runs.
            sizes = (
                *(self._size(self._buffer(*tensor)) for tensor in node.outputs),
                self._scratch_bytes(node),
            )
            unit.temporaries = max(unit.temporaries, sum(sizes))
            operations.append(
                Operation(
                    name=node.name,
                    kind="Layer",
                    group=unit.name,
                    pinned=unit.pinned,
                    flops=sum(member.flops * member.times for member in members),
                    output_bytes=sizes,
                    resident_bytes=unit.resident_bytes if first.get(unit, node) is node else 0,
                    seconds={d.name: sum(self._seconds(name, d) for name in node.members) for d in devices},
                )
            )
        return OperationGraph(operations, edges.values())


def _is_data(edge: Edge) -> bool:
    return not edge.is_control and edge.shape != () and edge.dtype not in ("resource", "variant")
