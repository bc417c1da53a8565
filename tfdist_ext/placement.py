"""Explains, plans and applies the placement of operations and variables on devices."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.placement.apply.pinning import apply_plan, plan
    from tfdist_ext._src.placement.apply.plans import InfeasiblePlacementError, Plan
    from tfdist_ext._src.placement.apply.retracing import RetracingError, no_retracing
    from tfdist_ext._src.placement.apply.scope import on
    from tfdist_ext._src.placement.graph.operations import Edge, Operation, OperationGraph
    from tfdist_ext._src.placement.layers.placing import place_model
    from tfdist_ext._src.placement.model.machine import Device, Link, Machine
    from tfdist_ext._src.placement.planners import METHODS, plan_graph
    from tfdist_ext._src.placement.report.explanation import explain
    from tfdist_ext._src.placement.report.facts import Report
    from tfdist_ext._src.placement.servers.variable_placers import (
        FairSharePartitioner,
        placement_table,
        variable_traffic,
    )
    from tfdist_ext._src.placement.servers.variables import PlacementRow, PlacementTable, largest_first

__all__ = [
    "Device",
    "Edge",
    "FairSharePartitioner",
    "InfeasiblePlacementError",
    "Link",
    "METHODS",
    "Machine",
    "Operation",
    "OperationGraph",
    "PlacementRow",
    "PlacementTable",
    "Plan",
    "Report",
    "RetracingError",
    "apply_plan",
    "explain",
    "largest_first",
    "no_retracing",
    "on",
    "place_model",
    "placement_table",
    "plan",
    "plan_graph",
    "variable_traffic",
]
__getattr__, __dir__ = lazy.public_names(__name__)
