"""Explains, plans and applies the placement of operations and variables on devices.

Loaded when first used: planning a graph and placing variables by their sizes do not wait for TensorFlow.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist_ext import lazy

if TYPE_CHECKING:
    from tfdist_ext.placement.apply.pinning import apply_plan as apply_plan
    from tfdist_ext.placement.apply.pinning import plan as plan
    from tfdist_ext.placement.apply.plans import InfeasiblePlacementError as InfeasiblePlacementError
    from tfdist_ext.placement.apply.plans import Plan as Plan
    from tfdist_ext.placement.apply.retracing import RetracingError as RetracingError
    from tfdist_ext.placement.apply.retracing import no_retracing as no_retracing
    from tfdist_ext.placement.apply.scope import on as on
    from tfdist_ext.placement.graph.operations import Edge as Edge
    from tfdist_ext.placement.graph.operations import Operation as Operation
    from tfdist_ext.placement.graph.operations import OperationGraph as OperationGraph
    from tfdist_ext.placement.layers.placing import place_model as place_model
    from tfdist_ext.placement.model.machine import Device as Device
    from tfdist_ext.placement.model.machine import Link as Link
    from tfdist_ext.placement.model.machine import Machine as Machine
    from tfdist_ext.placement.planners import METHODS as METHODS
    from tfdist_ext.placement.planners import plan_graph as plan_graph
    from tfdist_ext.placement.report.explanation import explain as explain
    from tfdist_ext.placement.report.facts import Report as Report
    from tfdist_ext.placement.servers.variable_placers import FairSharePartitioner as FairSharePartitioner
    from tfdist_ext.placement.servers.variable_placers import placement_table as placement_table
    from tfdist_ext.placement.servers.variable_placers import variable_traffic as variable_traffic
    from tfdist_ext.placement.servers.variables import PlacementRow as PlacementRow
    from tfdist_ext.placement.servers.variables import PlacementTable as PlacementTable
    from tfdist_ext.placement.servers.variables import largest_first as largest_first

_HOMES = {
    "Device": "model.machine",
    "Edge": "graph.operations",
    "FairSharePartitioner": "servers.variable_placers",
    "InfeasiblePlacementError": "apply.plans",
    "Link": "model.machine",
    "METHODS": "planners",
    "Machine": "model.machine",
    "Operation": "graph.operations",
    "OperationGraph": "graph.operations",
    "PlacementRow": "servers.variables",
    "PlacementTable": "servers.variables",
    "Plan": "apply.plans",
    "Report": "report.facts",
    "RetracingError": "apply.retracing",
    "apply_plan": "apply.pinning",
    "explain": "report.explanation",
    "largest_first": "servers.variables",
    "no_retracing": "apply.retracing",
    "on": "apply.scope",
    "place_model": "layers.placing",
    "placement_table": "servers.variable_placers",
    "plan": "apply.pinning",
    "plan_graph": "planners",
    "variable_traffic": "servers.variable_placers",
}
__all__ = [*_HOMES]
__getattr__, __dir__ = lazy.public_names(__name__, _HOMES)
