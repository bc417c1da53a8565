"""TensorFlow's collectives of different communicators run in one order, without which NCCL can deadlock."""

import itertools
from unittest import mock

import pytest
import tensorflow as tf

from tests.synchronous.model_parallel import composed, programs
from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.collectives.watchdog import Watchdog

pytestmark = pytest.mark.processes
CASES = {
    "data x tensor": {"tensor": 2},
    "data x tensor x zero": {"tensor": 2, "shard_optimizer": True},
    "with branches": {"tensor": 2, "shard_optimizer": True, "optimizer": "everything"},
    "data x tensor x pipeline x zero": {"tensor": 2, "pipeline": 2, "shard_optimizer": True},
}


def unordered_pairs(graph, functions):
    """Returns the communicators that a graph uses, and the names of the collectives that no path joins.

    A branch, loop or call counts as a collective of all communicators in it.
    """
    groups, pairs = {}, []
    for op in graph.get_operations():
        if op.type.startswith("Collective"):
            groups[op] = {int(tf.get_static_value(op.inputs[2]))}
        for attribute in op.node_def.attr.values():
            for called in filter(None, [attribute.func.name, *(one.name for one in attribute.list.func)]):
                inner, unordered = unordered_pairs(functions[called].graph, functions)
                groups[op] = groups.get(op, set()) | inner
                pairs += unordered
    ancestors = {op: ancestors_of(op) for op in groups if groups[op]}
    pairs += [
        (a.name, b.name)
        for a, b in itertools.combinations(ancestors, 2)
        if len(groups[a] | groups[b]) > 1 and a not in ancestors[b] and b not in ancestors[a]
    ]
    return set().union(*groups.values()), pairs


def ancestors_of(op):
    found, pending = set(), [op]
    while pending:
        op = pending.pop()
        new = {*op.control_inputs, *(tensor.op for tensor in op.inputs)} - found
        found |= new
        pending += new
    return found


def functions_of(graph):
    found = {}
    for name, function in graph._functions.items():
        found |= {tf.compat.as_str(name): function, **functions_of(function.graph)}
    return found


def trace_a_step(optimizer="adam", **layout):
    strategy = programs.strategy_of(all_reduce="tensorflow", floatx="float32", **layout)
    data, is_staged = programs.dataset(), "pipeline" in layout
    if is_staged:  # In a loop, only sums of a static shape use TensorFlow's collectives.
        data = data.unbatch().batch(6, drop_remainder=True)
    with strategy.scope():
        model = composed.compiled() if is_staged else programs.compiled(optimizer=optimizer)
        model.make_train_function()
    graphs = []

    def trace(iterator):
        step(iterator)
        graphs.extend(compat.concrete_graphs(step))
        raise InterruptedError

    step, model.train_function = model.train_function, trace
    with pytest.raises(InterruptedError):
        model.fit(data, verbose=0, shuffle=False)
    groups, pairs = unordered_pairs(graphs[0], functions_of(graphs[0]))
    return len(groups), pairs


@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_collectives_of_different_communicators_are_ordered(name, worker_pool):
    count = 4 * CASES[name].get("pipeline", 1)
    results = worker_pool.run(trace_a_step, num_workers=count, fresh=True, timeout_seconds=300, **CASES[name])
    assert results == [(2, [])] * count


def test_independent_launches_follow_each_other_also_across_a_branch():
    group = mock.Mock(task_names=["worker:0"], rank=0, size=1, observers=[])
    host, watchdog = HostCollectives(group, 1024, pytest.fail), Watchdog(group, 60.0)
    watchdog._stop()

    def step(x):
        def launch(name):
            return watchdog.watch(host, x, lambda: tf.square(x, name=name))

        launch("first")
        tf.cond(x > 0, lambda: launch("inner"), lambda: x, name="branch")
        launch("last")
        return host.broadcast(x, "through the host")

    graph = tf.function(step, autograph=False).get_concrete_function(tf.TensorSpec([])).graph
    order = [*map(graph.get_operation_by_name, ["first", "branch", "last"]), graph.outputs[0].op]
    for earlier, later in itertools.pairwise(order):
        assert earlier in ancestors_of(later), later.name
