"""How do workers that read the same dataset read it in the same order?

Steps that may give their elements in any order (`deterministic=False`) are told to keep it.
A shuffle without a seed draws another order in every process: rows would be read twice and others never.
Here the unseeded random ops of a dataset are given seeds that the chief drew, new ones for each pass. Seeded
datasets are left as they are, but for files in which `cache` keeps rows: workers of one host would write the same one.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import json
import secrets
from collections.abc import Callable, Hashable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.data import augmentation, messages, shuffle_races
from tfdist_ext._src.data.seeded_graph import SeededGraph
from tfdist_ext._src.step.inputs import generated_seed

_ONE_CALL = (
    "A parallel `map()` with random augmentation runs one call at a time, so that all workers read the same batches. "
    "Only speed is affected. To keep the `map()` parallel, move the augmentation into the model."
)
_REPEATS_NUMBERS = (
    "The input pipeline would generate the same random numbers in every epoch, because it cannot be copied with new "
    "seeds ({}). Move the augmentation into the model, or read large data from files. To accept that, set a seed "
    "with keras.utils.set_random_seed(...)."
)


def agreed_order(dataset, extended, same_draws: bool = True):
    """Returns a function of the pass number that opens `dataset` in an order all workers share.

    Runs on: every worker.

    Args:
        dataset: Dataset of global batches.
        extended: Extended object of the strategy.
        same_draws: Whether the random numbers within `map` must be equal too; see `augmentation`.

    Returns:
        Pair of a function `pass number -> tf.data.Dataset`, and whether one dataset serves all passes. A shuffle
        with a seed draws a new order each pass by itself; a random op inside a `map` would repeat itself.
    """
    if extended.num_workers == 1:
        return own_order(dataset)
    group = extended.process_group
    base = agreed_seed(group)
    if same_draws:
        _share_seed_generators(dataset, group)
    check = functools.partial(_require_equal_variables, dataset, extended=extended, same_draws=same_draws)
    return order_of_seed(dataset, base, group.rank, check, same_history=True, same_draws=same_draws)


def own_order(
    dataset: tf.data.Dataset, copied_from: tf.data.Dataset | None = None
) -> tuple[Callable[[int], tf.data.Dataset], bool]:
    """Like `agreed_order`, for a pipeline that only this process reads. A copy hides its stages from Python."""
    if not generated_seed.is_used_by(dataset if copied_from is None else copied_from):
        return (lambda _: dataset), True
    graph, problem = _graph_or_problem(dataset)
    if graph is None:
        raise ValueError(_REPEATS_NUMBERS.format(problem))
    seeded = SeededGraph(graph, 0)
    return (lambda number: seeded.open(number, dataset.element_spec, shares_generators=True)), False


def reseeding(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns a dataset that follows `own_order` when Python iterates over it."""
    reopen, same_each_pass = own_order(dataset)
    return dataset if same_each_pass else _Reseeding(dataset, reopen)


def reseeded(dataset: tf.data.Dataset, reader: Hashable, number: int) -> tf.data.Dataset:
    """Returns a dataset with the random numbers for one of a reader's passes, which all workers derive alike."""
    if not generated_seed.is_used_by(dataset):
        return dataset
    graph, problem = _graph_or_problem(dataset)
    if graph is None and number:
        raise ValueError(_REPEATS_NUMBERS.format(problem))
    if graph is None:
        return dataset
    return SeededGraph(graph, 0, reader=reader).open(number, dataset.element_spec, shares_generators=True)


class _Reseeding(compat.VariantDataset):
    def __init__(self, dataset: tf.data.Dataset, reopen: Callable[[int], tf.data.Dataset]) -> None:
        super().__init__(compat.dataset_variant(dataset), dataset.element_spec)
        self._original, self._passes = dataset, map(reopen, itertools.count())

    def __iter__(self) -> Any:
        self._latest = next(self._passes)  # It owns the seed generators of its pass.
        return iter(self._latest)


def _graph_or_problem(dataset: tf.data.Dataset) -> tuple[Any, str]:
    try:
        return tf.compat.v1.GraphDef.FromString(compat.serialized_graph(dataset).numpy()), ""
    except (tf.errors.OpError, ValueError, TypeError) as error:
        return None, str(getattr(error, "message", error)).split("}} ")[-1].splitlines()[0].split(" [Op:")[0]


def order_of_seed(
    dataset: tf.data.Dataset,
    base: int,
    worker: int,
    check_graph: Callable[[Any], None] = lambda graph: None,
    same_history: bool = False,
    same_draws: bool = True,
) -> tuple[Callable[[int], tf.data.Dataset], bool]:
    """Like `agreed_order`, for workers that already share a seed.

    `check_graph` takes the GraphDef, if one is used. `same_history` specifies that all workers have distributed the
    same pipelines before, which an elastic worker that joins has not.
    """
    if worker == 0 and shuffle_races.has_race(dataset):
        messages.warn_once(
            f"Workers may read different examples: {shuffle_races.DESCRIPTION}. Repeat and shuffle after the "
            "branches are merged."
        )
    draws_in_parallel = same_draws and augmentation.draws_in_parallel(dataset)
    unseeded, unordered = compat.unseeded_steps(dataset), compat.unordered_steps(dataset)
    nodes = list(compat.dataset_nodes(dataset))
    has_files = any(compat.cache_file(node) for node in nodes)
    # Nobody sees the steps of a dataset to which a function refers, but in the graph.
    has_hidden = any(compat.captures_datasets(node) for node in nodes)
    repeats_numbers = generated_seed.is_used_by(dataset)
    needs_seeds = unseeded or has_hidden or repeats_numbers
    graph, problem = None, ""
    if needs_seeds or unordered or has_files or draws_in_parallel:
        graph, problem = _graph_or_problem(dataset)
    check_graph(graph)
    if problem and (unseeded or unordered or has_files):
        raise ValueError(_not_agreed(unseeded, unordered, problem))
    if problem and repeats_numbers:
        raise ValueError(_REPEATS_NUMBERS.format(problem))
    if graph is None:
        return (lambda _: dataset), True
    keep_order(graph)
    if draws_in_parallel:
        augmentation.draw_in_order(graph)
        if worker == 0:
            messages.warn_once(_ONE_CALL)
    _give_own_files(graph, worker)
    if not needs_seeds:
        variant = compat.dataset_from_graph(graph.SerializeToString())
        ordered = compat.VariantDataset(variant, dataset.element_spec)
        return (lambda _: ordered), True
    seeded = SeededGraph(graph, base)
    if same_history:
        seeded.keep_fixed_orders()
    else:
        seeded.check_fixed_orders()
    spec = dataset.element_spec
    return (lambda number: seeded.open(number, spec, shares_generators=True)), not seeded.functions_draw


def _not_agreed(unseeded: list[str], unordered: list[str], problem: str) -> str:
    """Says which step the workers cannot agree on, and why."""
    if unseeded:
        return (
            f"{messages.stage(unseeded[0])} has no seed, so workers would read different examples, and seeding "
            f"it automatically failed ({problem}). Pass `seed=` to it, or call keras.utils.set_random_seed(...) "
            "first."
        )
    if unordered:
        return (
            f"{messages.stage(unordered[0])} may yield its elements in any order, so workers would read "
            f"different examples, and making it deterministic failed ({problem}). Set deterministic=True."
        )
    return (
        "`cache()` uses a file that workers on one host would write concurrently, and assigning one file per "
        f"worker failed ({problem}). Put the worker's index into the file name, or cache in memory."
    )


def _share_seed_generators(dataset: tf.data.Dataset, group: Any) -> None:
    """Gives the random Keras layers of a pipeline the chief's state; reading ahead advances it by chance."""
    variables = [variable for _, variable in compat.dataset_variables(dataset)]
    states = [one for one in variables if augmentation.is_generator_state(one, of_keras_only=True)]
    own = json.dumps([np.asarray(state).tolist() for state in states]).encode()
    of_chief = json.loads(group.all_gather_bytes(own, name="input/generators")[0])
    for state, value in zip(states, of_chief, strict=False):
        if np.asarray(state).tolist() != value:
            state.assign(value)


def _require_equal_variables(dataset, graph, extended, same_draws: bool) -> None:
    """Refuses a dataset whose functions read variables that differ between workers.

    Raises:
        ValueError: There is one; the same on all workers.
    """
    found = [
        (messages.stage(step), np.asarray(variable))
        for step, variable in compat.dataset_variables(dataset)
        if same_draws or not augmentation.is_generator_state(variable)
    ]
    constants = {} if graph is None or not same_draws else {node.name: node for node in graph.node}
    for node in constants.values():
        if node.op == "AssignVariableOp":
            value = constants[node.input[1]].attr["value"].tensor
            found.append(("A dataset that a function captures", tf.make_ndarray(value)))
    digests = [hashlib.blake2b(value.tobytes(), digest_size=16).hexdigest() for _, value in found]
    answers = task_comparison.gather(extended.process_group, digests, name="input/variables")
    for (step, _), of_workers in zip(found, zip(*answers, strict=False), strict=False):
        if len(set(of_workers)) > 1:
            raise ValueError(
                f"{step} reads a variable whose value differs between workers, so they would read different "
                "examples. Use the same value on every worker, for example with tf.random.Generator.from_seed(...). "
                f"{messages.SAME_SEED}"
            )


def _give_own_files(graph, worker: int) -> None:
    """Has each worker keep what it has read in a file of its own."""
    constants = {node.name: node for node in graph.node}
    for node in graph.node:
        if node.op.startswith("CacheDataset"):
            tensor = constants[node.input[1]].attr["value"].tensor
            name = tf.make_ndarray(tensor).item()
            if name:
                tensor.CopyFrom(tf.make_tensor_proto(name + f"-worker-{worker}".encode()))


def keep_order(graph) -> None:
    """Has all steps of a dataset's GraphDef give their elements in the order of their input.

    Args:
        graph: The GraphDef; it is changed.
    """
    nodes = [*graph.node, *(node for function in graph.library.function for node in function.node_def)]
    for node in nodes:
        if "Dataset" not in node.op:
            continue
        if node.attr["deterministic"].s == b"false":
            node.attr["deterministic"].s = b"true"
        if node.attr["sloppy"].b:
            node.attr["sloppy"].b = False
        if node.op == "OptionsDataset":
            node.attr["serialized_options"].s = compat.ordered_options(node.attr["serialized_options"].s)
        for name in ("deterministic", "sloppy"):
            if node.attr[name].WhichOneof("value") is None:
                del node.attr[name]


def pass_order(graph) -> SeededGraph:
    """Returns a dataset that any task can open in the order of any pass; all of them must be given the same object.

    Args:
        graph: The GraphDef of the dataset; it is changed.
    """
    keep_order(graph)
    return SeededGraph(graph, int(fresh_seed()[0]))


def agreed_seed(group: Any) -> int:
    """Returns a new seed that the chief of a process group has generated."""
    return int(group.broadcast(fresh_seed(), name="input/seed")[0])


def fresh_seed() -> np.ndarray:
    """Returns a vector of one random seed, without NumPy's own entropy, which the workers of a script share."""
    return np.random.SeedSequence(secrets.randbits(128)).generate_state(1).astype(np.int64)
