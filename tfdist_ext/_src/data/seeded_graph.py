"""How is a dataset opened elsewhere, or anew, with random steps that draw what they are told?

The steps of its GraphDef that have no seed get one that is made of a number and of their place. Shuffles draw from
generators that live in the process where the dataset was made: others take their place, which all copies of a shuffle
in the graph share, as they shared the original one.
"""

from __future__ import annotations

import collections
from collections.abc import Collection, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.seed_draws import GENERATOR_INPUTS, SeedDraws
from tfdist_ext._src.step.inputs import generated_seed

_NESTING = ("FlatMapDataset", "InterleaveDataset", "ParallelInterleaveDataset")
_fixed_seeds: dict[str, int] = {}


class SeededGraph:
    """A dataset that can be opened in the order of any pass, wherever the seeds are known.

    Args:
        graph: Its GraphDef.
        base: What seeds are made of for steps that have none.
        own_functions: Names of functions whose random numbers need not be those of other workers.
        worker: Distinguishes the seeds of these functions.
        reader: Distinguishes the numbers of a generated seed, if no call of Keras reads the dataset.

    Attributes:
        earlier_draws: By the name of a seed generator, the orders that it generated before the first pass.
        fixed_seeds: By the name of a seed generator, the seed of an unseeded step that keeps one order.
    """

    def __init__(
        self, graph, base: int, own_functions: Collection[str] = (), worker: int = 0, reader: object = None
    ):
        self._own_functions, self._worker = own_functions, worker
        self._unseeded_functions: Collection[str] = ()
        constants = _constants(graph.node)
        self._generators = {
            node.name: _generator_name(node, constants) for node in graph.node if node.op in GENERATOR_INPUTS
        }
        self.earlier_draws: dict[str, int] = {}
        self.fixed_seeds: dict[str, int] = {}
        _with_generators(graph)
        self._graph, self._base = graph, base
        self._draws = SeedDraws(graph)
        self._unread_draws = SeedDraws(graph, is_read=False)
        self.functions_draw = any(
            compat.is_unseeded_random(node) or compat.has_no_seed(node, _constants(function.node_def))
            for function in graph.library.function
            for node in function.node_def
        ) or any(generated_seed.users(function.node_def) for function in graph.library.function)
        self._of_call = generated_seed.of_call()
        if reader is not None:
            self._of_call = generated_seed.derived(self._of_call, reader)

    @property
    def unknown(self) -> str | None:
        """Type of a step because of which nobody knows the order of a later pass; or None."""
        return self._draws.unknown

    @property
    def differs_by_pass(self) -> bool:
        """True where passes may read in different orders."""
        constants = _constants(self._graph.node)
        return self.functions_draw or any(
            node.op in GENERATOR_INPUTS or compat.has_no_seed(node, constants) for node in self._graph.node
        )

    def leave_own_functions_unseeded(self) -> None:
        """For a dataset that serves all passes, in which these functions would otherwise repeat their numbers."""
        self._unseeded_functions = self._own_functions

    def use_legacy_order(self) -> None:
        """Orders later passes as release 0.1.0 did on parameter servers: as if all earlier ones had been read."""
        self._draws = self._unread_draws = SeedDraws(self._graph, sees_no_ops=False)

    def draws_of_pass(self, is_read: bool) -> collections.Counter[str]:
        """Returns how many orders one pass takes from each seed generator that reshuffles, by name."""
        draws, found = self._draws if is_read else self._unread_draws, collections.Counter[str]()
        for node in self._graph.node:
            if self._generators.get(node.name) and not self._is_fixed(node):
                found[self._generators[node.name]] += draws.of(node.name)
        return found

    def keep_fixed_orders(self) -> None:
        """Gives unseeded steps that keep one order the seed that they have in other pipelines of this process.

        Two pipelines that `take` and `skip` from such a shuffle would otherwise overlap.
        """
        for place, node in enumerate(self._graph.node):
            if (name := self._generators.get(node.name)) and self._is_fixed(node):
                self.fixed_seeds[name] = _fixed_seeds.setdefault(
                    name, generated_seed.derived(self._base, 0, place)
                )

    def check_fixed_orders(self) -> None:
        """Like `keep_fixed_orders`, for workers that need not have seen the same pipelines and so cannot keep them.

        Raises:
            ValueError: This pipeline selects examples from an order that another one has seeded differently.
        """
        self.keep_fixed_orders()
        kept, self.fixed_seeds = self.fixed_seeds, {}
        constants = _constants(self._graph.node)
        selects = any(node.op in ("ShardDataset", "SkipDataset", "TakeDataset") for node in self._graph.node)
        for place, node in enumerate(self._graph.node):
            seed = kept.get(self._generators.get(node.name, ""))
            if (
                selects
                and seed not in (None, generated_seed.derived(self._base, 0, place))
                and compat.has_no_seed(node, constants)
            ):
                raise ValueError(
                    "Several pipelines select examples from one unseeded `shuffle` with `reshuffle_each_iteration="
                    "False`. Elastic workers would give each another order, so their examples would overlap. Pass "
                    "`seed` to that `shuffle`."
                )

    def _is_fixed(self, node: Any) -> bool:
        return node.name in self._draws.kept or not _draws_anew(node)

    def open(
        self,
        number: int,
        element_spec,
        num_unread: int = 0,
        shares_generators: bool = False,
    ) -> tf.data.Dataset:
        """Makes the dataset, on the device in force, such that it is read first in the order of a pass.

        Args:
            number: Number of passes that were opened before.
            element_spec: Structure of specs of an element.
            num_unread: How many of the earlier passes were never read.
            shares_generators: Whether seeded shuffles use the generators of the original, which must be in this
                process, and so continue its sequence of orders whatever `number` is.
        """
        graph = tf.compat.v1.GraphDef()
        graph.CopyFrom(self._graph)
        constants = _constants(graph.node)
        generators: dict[str, SeedGenerator] = {}
        for place, node in enumerate(list(graph.node)):
            first = compat.seed_inputs(node.op)
            if first is None or any(constants[name].op != "Const" for name in node.input[first : first + 2]):
                continue
            seeds = [
                int(tf.make_ndarray(constants[name].attr["value"].tensor))
                for name in node.input[first : first + 2]
            ]
            is_fixed, name = self._is_fixed(node), self._generators.get(node.name, "")
            if shares_generators and name and seeds != [0, 0] and not is_fixed:
                continue
            earlier = 0 if is_fixed else self.earlier_draws.get(name, 0)
            drawn = (number - num_unread) * self._draws.of(node.name)
            skipped = 0 if is_fixed else drawn + num_unread * self._unread_draws.of(node.name)
            if seeds == [0, 0]:
                seed = generated_seed.derived(self._base, 0 if is_fixed else number, place)
                seed = self.fixed_seeds.get(name, seed) if is_fixed else seed
                seeds, skipped, earlier = [seed, seed + 1], 0, 0
                _give_inputs(graph.node, node, first, seeds)
            if node.op in GENERATOR_INPUTS:
                key = _generator_name(node, constants)
                if key not in generators or not key:
                    generators[key] = SeedGenerator(seeds, _draws_anew(node))
                    generators[key].skip(earlier)
                generators[key].skip(skipped)
                _give_generator(graph, node, generators[key])
        inner = self._seed_functions(graph, number)
        _vary_by_input(graph, inner)
        variant = compat.dataset_from_graph(graph.SerializeToString())
        dataset = compat.VariantDataset(variant, element_spec)
        # They must live until the last iterator is open.
        dataset.tfdist_generators = generators
        return dataset

    def operations(self) -> list[str]:
        """Returns the types of the dataset operations in the graph."""
        return [node.op for node in self._graph.node if "Dataset" in node.op]

    def _seed_functions(self, graph, number: int) -> dict[str, list[str]]:
        """Returns, by the name of a function, its random datasets that had no seed of their own."""
        inner = collections.defaultdict(list)
        for index, (function, is_kept) in enumerate(_functions_in_order(graph, self._draws.kept)):
            if function.signature.name in self._unseeded_functions:
                continue
            offset = self._worker if function.signature.name in self._own_functions else 0
            path = 0 if is_kept else number, index
            of_seed = {node.name for node in generated_seed.users(function.node_def)}
            for node in () if is_kept else generated_seed.users(function.node_def):
                generated_seed.replace(node, generated_seed.derived(self._of_call, *path))
            constants = _constants(function.node_def)
            for place, node in enumerate(list(function.node_def)):
                first, seed = compat.seed_inputs(node.op), generated_seed.derived(self._base, *path, place)
                if compat.is_unseeded_random(node):
                    node.attr["seed"].i, node.attr["seed2"].i = seed, seed + 1 + offset
                elif first is not None and compat.has_no_seed(node, constants):
                    _give_inputs(function.node_def, node, first, [seed, seed + 1 + offset], ":output:0")
                    inner[function.signature.name].append(node.name)
                elif first is not None and node.input[first].partition(":")[0] in of_seed:
                    inner[function.signature.name].append(node.name)
        return inner


def _vary_by_input(graph: Any, inner: dict[str, list[str]]) -> None:
    """Adds the position of each input of `flat_map` or `interleave` to the seeds of the shuffles that it creates.

    With constant seeds, all inputs would get one permutation.
    """
    functions = {one.signature.name: one for one in graph.library.function}
    int64 = tf.int64.as_datatype_enum
    for stage in [node for node in graph.node if "Targuments" in node.attr and node.op.startswith(_NESTING)]:
        if not (shuffles := inner.get(stage.attr["f"].func.name)):
            continue
        source, function = stage.input[0], graph.library.function.add()
        function.CopyFrom(functions[stage.attr["f"].func.name])
        function.signature.name += f"_{len(graph.library.function)}_by_input"
        stage.attr["f"].func.name, prefix = function.signature.name, f"{stage.name}/position"
        # The position becomes the first component of an element.
        function.signature.input_arg.insert(
            0, type(function.signature.input_arg[0])(name="tfdist_position", type=int64)
        )
        function.ClearField("arg_attr")
        function.attr.pop("_input_shapes", None)
        for node in [node for node in function.node_def if node.name in shuffles]:
            second = (compat.seed_inputs(node.op) or 0) + 1
            total = function.node_def.add(name=f"{node.name}/of_input", op="AddV2")
            total.input[:], total.attr["T"].type = [node.input[second], "tfdist_position"], int64
            node.input[second] = f"{total.name}:z:0"
        for name, value in (("start", 0), ("stop", tf.int64.max), ("step", 1 << 32)):
            constant = graph.node.add(name=f"{prefix}/{name}", op="Const")
            constant.attr["dtype"].type = int64
            constant.attr["value"].tensor.CopyFrom(tf.make_tensor_proto(value, tf.int64))
        counter = graph.node.add(name=prefix, op="RangeDataset")
        counter.input[:] = [f"{prefix}/{name}" for name in ("start", "stop", "step")]
        zipped = graph.node.add(name=f"{prefix}/zip", op="ZipDataset", input=[prefix, source])
        zipped.attr["N"].i, stage.input[0] = 2, zipped.name
        for node in (counter, zipped):
            node.attr["output_types"].list.type.append(int64)
            node.attr["output_shapes"].list.shape.add()
        num_components = len(function.signature.input_arg) - 1 - len(stage.attr["Targuments"].list.type)
        for argument in function.signature.input_arg[1 : 1 + num_components]:
            zipped.attr["output_types"].list.type.append(argument.type)
            zipped.attr["output_shapes"].list.shape.add(unknown_rank=True)


def _functions_in_order(graph: Any, kept: Collection[str]) -> Iterator[tuple[Any, bool]]:
    """Yields each function, and whether one of the `kept` stages calls it. Unlike names, the order is reproducible."""
    functions = {function.signature.name: function for function in graph.library.function}
    for stage in graph.node:
        pending = [stage]
        while pending:
            for name in compat.function_names(pending.pop()):
                if (function := functions.pop(name, None)) is not None:
                    pending += function.node_def
                    yield function, stage.name in kept
    yield from (
        (functions[name], False) for name in sorted(functions)
    )  # Called by name, not through an attribute.


class SeedGenerator:
    """A generator of seeds that shuffles share, on the device in force.

    Args:
        seeds: Its two seeds.
        draws_anew: False where it gives the same each time.
    """

    def __init__(self, seeds: list[int], draws_anew: bool):
        self._shuffle = compat.shuffle_of_nothing(seeds, draws_anew)
        self.handle = compat.seed_generator_of(self._shuffle)

    def skip(self, draws: int) -> None:
        """Draws what nobody uses."""
        for _ in range(draws):
            iter(self._shuffle)


def _constants(nodes) -> dict:
    return {node.name: node for node in nodes}


def _generator_name(node: Any, constants: dict[str, Any]) -> str:
    """Returns the name of a step's seed generator, which is unique in the process that created the step."""
    handles = constants[node.input[GENERATOR_INPUTS[node.op]]].attr["value"].tensor.resource_handle_val
    return handles[0].name if handles else ""


def _draws_anew(node) -> bool:
    """Whether a step draws other numbers in each pass."""
    if node.op.startswith("RandomDataset"):
        return node.attr["rerandomize_each_iteration"].b if node.op == "RandomDatasetV2" else False
    return node.attr["reshuffle_each_iteration"].b


def _give_inputs(nodes, node, first: int, seeds: list[int], suffix: str = "") -> None:
    """Gives a node two seeds of its own."""
    for offset, seed in enumerate(seeds):
        constant = nodes.add()
        constant.name = f"{node.name.replace('/', '_')}_agreed_seed_{offset}"
        constant.op = "Const"
        constant.attr["dtype"].type = tf.int64.as_datatype_enum
        constant.attr["value"].tensor.CopyFrom(tf.make_tensor_proto(seed, tf.int64))
        node.input[first + offset] = constant.name + suffix


def _give_generator(graph, node, generator: SeedGenerator) -> None:
    constant = graph.node.add()
    constant.name = f"{node.name.replace('/', '_')}_agreed_seed_generator"
    constant.op = "Const"
    constant.attr["dtype"].type = tf.resource.as_datatype_enum
    constant.attr["value"].tensor.CopyFrom(generator.handle)
    node.input[GENERATOR_INPUTS[node.op]] = constant.name


def _with_generators(graph) -> None:
    """Gives the older kind of a shuffle that repeats, which has its own generator, an input for one."""
    for node in list(graph.node):
        if node.op == "ShuffleAndRepeatDataset":
            constant = graph.node.add()
            constant.name = f"{node.name.replace('/', '_')}_seed_generator"
            constant.op = "Const"
            constant.attr["dtype"].type = tf.resource.as_datatype_enum
            constant.attr["value"].tensor.dtype = tf.resource.as_datatype_enum
            constant.attr["value"].tensor.tensor_shape.SetInParent()
            constant.attr["value"].tensor.resource_handle_val.add().name = constant.name
            node.op = "ShuffleAndRepeatDatasetV2"
            node.input.append(constant.name)
