"""Which batches does each worker of a parameter-server cluster read, and who opens them?

The graph of a dataset is sent to the workers, which read it themselves. Shard `i` of `n` holds the batches `i`,
`i + n`, `i + 2n`, ... of the dataset. A shard can be opened at any position of any pass by any worker, always with the
same batches behind it: this is what lets another worker go on where a dead one stopped. In training, a worker reads
the raw batches of all shards and selects its own; see `selection`. Datasets that cannot leave the
chief (Python functions, lookup tables) are read there, and their batches are sent.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import SourcedDataset
from tfdist_ext._src.data import example_shards, file_samples, messages, seeding, shuffle_races
from tfdist_ext._src.data.preprocessing import costs, deferral, skipping
from tfdist_ext._src.data.replicas import input_agreement
from tfdist_ext._src.parameter_server.data import early_selection, replay_progress, selection
from tfdist_ext._src.parameter_server.data.order_history import OrderHistory
from tfdist_ext._src.parameter_server.data.worker_files import WorkerFiles
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.step.inputs import shard_requests

_LARGEST_GRAPH_BYTES = 512 << 20


class GraphSource:
    """A dataset as a graph that any task can open.

    Args:
        dataset: The dataset.
        order: Its `seeding.pass_order`, the same object for all shards.
        num_shards: Number of shards.
        shard: Which one this is, or None where each shard is `dataset` itself.
        pending: The preprocessing that `order` lacks, or None.
    """

    fed_by_chief = False

    def __init__(
        self,
        dataset: tf.data.Dataset,
        order,
        num_shards: int = 1,
        shard: int | None = None,
        pending: early_selection.Preprocessing | None = None,
    ):
        self.order, self.pending = order, pending
        self._spec = (dataset if pending is None else pending.deferred.source).element_spec
        self._num_shards, self._shard = num_shards, shard
        self._autotunes = dataset.options().autotune.enabled is True
        replay_progress.template()  # Traced now, and not after a worker has failed.

    @property
    def is_the_same_in_each_pass(self) -> bool:
        """True where what `dataset` returned for one pass serves all."""
        return not self.order.differs_by_pass

    def dataset(self, pass_number: int, num_unread: int = 0) -> tf.data.Dataset:
        """Makes the raw batches of a pass on the device in force; `num_unread` earlier passes were only opened."""
        return self.order.open(pass_number, self._spec, num_unread)

    def use_legacy_order(self) -> None:
        """See `SeededGraph`."""
        self.order.use_legacy_order()

    def selectable(self, raw: tf.data.Dataset, position: int) -> tf.data.Dataset:
        """Returns the shard's raw batches from a position on, given the result of `dataset`."""
        if self._shard is not None and self._num_shards > 1:
            raw = raw.shard(self._num_shards, self._shard)
        return replay_progress.skip(raw, position) if position else raw

    def batches(self, raw: tf.data.Dataset, position: int) -> tf.data.Dataset:
        """Like `selectable`, but preprocessed."""
        dataset = self.selectable(raw, position)
        if self.pending is None:
            return dataset
        dataset = self.pending.finish(dataset)
        return dataset.cache() if self.pending.deferred.is_cached and not position else dataset

    def open(self, dataset: tf.data.Dataset):
        """Returns an iterator that prefetches."""
        dataset = dataset.prefetch(2)
        if not self._autotunes:
            # The thread that tunes may sleep for up to a minute on while its iterator is closed, and all calls to the
            # task wait for that.
            options = tf.data.Options()
            options.autotune.enabled = False
            dataset = dataset.with_options(options)
        return iter(dataset)

    def operations(self) -> list[str]:
        """Returns the types of the dataset operations, in the order of the graph."""
        shards = ["ShardDataset"] * (self._shard is not None and self._num_shards > 1)
        pending = [] if self.pending is None else self.pending.finish.operations()
        return [*self.order.operations(), *shards, *pending, "PrefetchDataset"]


class WorkerDataset(compat.DistributedDataset, SourcedDataset):
    """A dataset divided over the workers of a parameter-server cluster.

    Attributes:
        sources: One for each shard; a single one when the chief reads one sequence.
        num_shards: Number of shards: the number of workers.
        lengths: Batches of each shard, None where unknown.
        is_infinite: True for a dataset that repeats for ever.
        fed_by_chief: None, or the reason why the chief reads the dataset and sends its batches.
        strategy: The strategy it was distributed by.
        is_one_sequence: True where the shards are every n-th batch of one dataset, False where each is its own.
        skips_odd_passes: Set by a loop that opens a pass after each epoch and never reads it, as Keras does.
        files: The files of which all workers must have the same copy.
        all_batches: The source of the batches of all shards, if the workers read one sequence; else None.
    """

    def __init__(
        self,
        sources,
        element_spec,
        num_shards,
        lengths,
        is_infinite,
        fed_by_chief=None,
        is_one_sequence=False,
    ):
        self.sources = sources
        self.num_shards = num_shards
        self.lengths = lengths
        self.is_infinite = is_infinite
        self.fed_by_chief = fed_by_chief
        self.strategy: Any = None
        self.is_one_sequence = is_one_sequence
        self.skips_odd_passes = False
        self.files = WorkerFiles({})
        self.all_batches: Any = None
        self._selections: dict[bool, early_selection.Stages] = {}
        self._element_spec = element_spec
        self._history = OrderHistory([] if fed_by_chief else [source.order for source in sources])
        self._num_passes = self._num_opened_here = 0
        self._has_legacy_order = False
        self._num_example_shards = 0

    @classmethod
    def from_dataset(cls, dataset, num_workers: int, keeps_order: bool = False) -> WorkerDataset:
        """Divides a dataset by batches.

        Runs on: chief.

        Args:
            dataset: Batched `tf.data.Dataset`. With `auto_shard_policy` OFF every worker reads all of it.
            num_workers: Number of workers.
            keeps_order: Whether to ignore `shard_examples`.
        """
        if not isinstance(dataset, tf.data.Dataset):
            raise ValueError(
                f"Argument `dataset` must be a tf.data.Dataset; received {type(dataset).__name__}."
            )
        compat.move_to_current_job(dataset)
        policy = dataset.options().experimental_distribute.auto_shard_policy
        everything = policy == tf.data.experimental.AutoShardPolicy.OFF
        may_divide = num_workers > 1 and not everything and not keeps_order
        if may_divide and shard_requests.is_requested(dataset):
            try:
                return cls._from_example_shards(dataset, num_workers)
            except example_shards.NotDivisibleError as error:
                example_shards.report_refusal(str(error))
        number = int(dataset.cardinality())
        known = number >= 0
        lengths = [
            (number if everything else len(range(index, number, num_workers))) if known else None
            for index in range(num_workers)
        ]
        infinite = number == tf.data.INFINITE_CARDINALITY
        graph, reason = _shippable_graph(dataset)
        if graph is not None and _reads_data_service(graph):
            graph, reason = None, "the tf.data service gives each reader a different order"
        elif graph is not None and shuffle_races.has_race(dataset):
            graph, reason = None, shuffle_races.DESCRIPTION
        is_shared = num_workers > 1 and not everything
        early = None if graph is None else early_selection.preprocessing_of(dataset, is_shared)
        order = None if graph is None else seeding.pass_order(early.graph if early else graph)
        if order is not None and order.unknown is not None:
            stage = messages.stage(order.unknown)
            reason = f"the order of a later pass depends on how {stage} reads a step that reshuffles"
        if reason is not None:
            logging.info("The chief reads this dataset and sends its batches to the workers: %s.", reason)
            if may_divide and _has_only_tables(dataset):
                logging.log_first_n(
                    logging.WARNING,
                    "The chief preprocesses all examples, which only affects speed: %s. %s",
                    1,
                    reason,
                    deferral.SHARD_EXAMPLES,
                )
            sources = [seeding.reseeding(dataset)]
            return cls(sources, dataset.element_spec, num_workers, lengths, infinite, reason, True)
        sources = [
            GraphSource(dataset, order, num_workers, None if everything else index, early)
            for index in range(num_workers)
        ]
        distributed = cls(
            sources, dataset.element_spec, num_workers, lengths, infinite, is_one_sequence=not everything
        )
        if not everything:
            distributed.all_batches = GraphSource(dataset, order, pending=early)
            distributed.files = WorkerFiles(file_samples.of_pipeline(dataset), dataset)
        return distributed

    @classmethod
    def read_by_chief(cls, dataset: tf.data.Dataset, num_workers: int, reason: str) -> WorkerDataset:
        """Divides a finite dataset by batches that the chief sends, without inspecting or serializing it."""
        number = int(dataset.cardinality())
        lengths = [len(range(i, number, num_workers)) if number >= 0 else None for i in range(num_workers)]
        return cls([dataset], dataset.element_spec, num_workers, lengths, False, reason, True)

    @classmethod
    def _from_example_shards(cls, dataset: tf.data.Dataset, num_workers: int) -> WorkerDataset:
        shards = example_shards.ExampleShards(dataset, has_rounds=False)
        if any("PyFunc" in kind or kind.startswith("Mutable") for kind in shards.operation_types):
            raise example_shards.NotDivisibleError(
                "only the chief can call Python functions or change tables"
            )
        if shards.num_bytes > _LARGEST_GRAPH_BYTES:
            raise example_shards.NotDivisibleError("its arrays are too large to send. Read them from files")
        base = int(seeding.fresh_seed()[0])
        sources = [
            GraphSource(dataset, shards.order(num_workers, index, base)) for index in range(num_workers)
        ]
        distributed = cls(sources, dataset.element_spec, num_workers, [None] * num_workers, shards.is_endless)
        distributed._num_example_shards = num_workers
        distributed.files = WorkerFiles(file_samples.of_pipeline(dataset), dataset)
        return distributed

    @classmethod
    def from_function(cls, dataset_fn, num_workers: int) -> WorkerDataset:
        """Gives each worker the dataset that a function makes for it.

        Runs on: chief, which builds all of them; the workers read.

        Args:
            dataset_fn: Function of a `tf.distribute.InputContext`, whose `input_pipeline_id` is the worker's index and
                `num_input_pipelines` the number of workers.
            num_workers: Number of workers.
        """
        datasets = [dataset_fn(compat.InputContext(num_workers, index, 1)) for index in range(num_workers)]
        for dataset in datasets:
            if not isinstance(dataset, tf.data.Dataset):
                raise ValueError(
                    f"Argument `dataset_fn` must return a tf.data.Dataset; it returned {type(dataset).__name__}."
                )
        input_agreement.check_orders_before_shards(datasets, num_workers, None)
        input_agreement.check_orders_before_selections(datasets, None)
        input_agreement.check_sliced_files(datasets, None)
        numbers = [int(dataset.cardinality()) for dataset in datasets]
        sources = []
        for dataset in datasets:
            graph, reason = _shippable_graph(dataset)
            if reason is not None:
                messages.warn_once(
                    f"The chief reads the datasets of all workers and sends the batches: {reason}. Only speed is "
                    "affected. Remove that cause if input is the bottleneck."
                )
                sources = datasets
                break
            early = early_selection.preprocessing_of(dataset, is_shared=False)
            sources.append(
                GraphSource(dataset, seeding.pass_order(early.graph if early else graph), pending=early)
            )
        lengths = [number if number >= 0 else None for number in numbers]
        infinite = any(number == tf.data.INFINITE_CARDINALITY for number in numbers)
        distributed = cls(sources, datasets[0].element_spec, num_workers, lengths, infinite, reason)
        distributed.source_datasets = datasets
        lists = file_samples.sharded_lists(datasets[0], num_workers)
        distributed.files = WorkerFiles(
            file_samples.local(file_samples.select(lists, datasets[0])), datasets[0]
        )
        return distributed

    @property
    def element_spec(self):
        """Structure of specs of one batch."""
        return self._element_spec

    @property
    def batch_spec(self):
        """Structure of specs of one batch, which is what one worker computes on."""
        return self._element_spec

    @property
    def num_batches(self) -> int | None:
        """Batches of a pass over all shards, or None where that is not known."""
        return None if any(length is None for length in self.lengths) else sum(self.lengths)

    @property
    def is_pool(self) -> bool:
        """Whether any worker can take any batch at the same cost. It cannot if each caches those of its shard."""
        pending = None if self.all_batches is None else self.all_batches.pending
        return self.is_one_sequence and not (pending and pending.deferred.is_cached)

    def stride(self, is_divided: bool) -> int | None:
        """Returns the number of shards if training reads `all_batches`, and None if it reads each on its own."""
        return self.num_shards if self.is_pool or is_divided else None

    def selection(self, is_divided: bool) -> early_selection.Stages:
        """Returns the stages with which training selects batches or their parts. The first call traces them."""
        if is_divided not in self._selections:
            pending = self.all_batches.pending if self.is_pool else None
            trace = selection.parts if is_divided else selection.whole_batches
            self._selections[is_divided] = trace(self._element_spec, pending and pending.deferred)
        return self._selections[is_divided]

    def set_length(self, num_batches: int) -> None:
        """Sets the length of a pipeline that the workers divide, if `tf.data` cannot infer it."""
        if self.is_one_sequence and self.num_batches is None and self.fed_by_chief is None:
            self.lengths = [len(range(i, num_batches, self.num_shards)) for i in range(self.num_shards)]

    @property
    def cardinality(self) -> int:
        """`num_batches`, or tf.data's INFINITE (-1) and UNKNOWN (-2)."""
        if self.is_infinite:
            return tf.data.INFINITE_CARDINALITY
        return tf.data.UNKNOWN_CARDINALITY if self.num_batches is None else self.num_batches

    @property
    def input_layout(self) -> dict[str, Any]:
        """See `SourcedDataset`."""
        shards = (
            f"{self._num_example_shards} workers of parameter servers" if self._num_example_shards else None
        )
        return {
            "legacy_order": self._has_legacy_order,
            "example_shards": shards,
            "earlier_orders": self._history.start(),
        }

    def restore_input_layout(self, layout: Mapping[str, Any], restores_iterator: bool) -> None:
        """See `SourcedDataset`."""
        if layout.get("legacy_order") and self.fed_by_chief is None:
            self._has_legacy_order = True
            for source in self.sources:
                source.use_legacy_order()
        # Releases before 0.3.0 started the sequence anew in each `fit`.
        if (start := layout.get("earlier_orders", [] if "legacy_order" in layout else None)) is not None:
            self._history.restore(start)

    def __iter__(self):
        number, self._num_passes = self._num_passes, self._num_passes + 1
        self._history.count_pass(is_read=not (self.skips_odd_passes and number % 2))
        return WorkerIterator(self, number)

    def open_unread_passes(self, until: int | None = None) -> None:
        """Opens the passes that the chief has skipped, before pass `until` or all: each takes an order of a shuffle."""
        while self.fed_by_chief and self._num_opened_here < (self._num_passes if until is None else until):
            for source in self.sources:
                iter(source)
            self._num_opened_here += 1

    def open_on_chief(
        self, pass_number: int, num_unneeded: Sequence[int]
    ) -> list[tuple[tf.data.Iterator, int]]:
        """Opens one pass over each source in the process of the chief.

        Args:
            pass_number: The number of earlier passes.
            num_unneeded: For each source, how many leading batches to skip if that saves preprocessing.

        Returns:
            For each source, an iterator and the index of its first batch.
        """
        self.open_unread_passes(pass_number)
        self._num_opened_here += 1
        opened = []
        for source, count in zip(self.sources, num_unneeded, strict=True):
            rest = skipping.skip_ahead(source, count) if count else None
            opened.append((iter(source), 0) if rest is None else (iter(rest), count))
        return opened

    def report(self) -> str:
        """Says on which task each operation of the input pipeline runs.

        Example:
            >>> data = WorkerDataset.from_dataset(tf.data.Dataset.range(10).batch(2).repeat(), 2)
            >>> print(data.report())
            RangeDataset, BatchDatasetV2, RepeatDataset, ShardDataset, PrefetchDataset
              shard 0 of 2: on worker:0, or, when it dies, on the worker that takes its shard
              shard 1 of 2: on worker:1, or, when it dies, on the worker that takes its shard
        """
        if self.fed_by_chief is not None:
            return f"All operations run on chief:0, which sends the batches: {self.fed_by_chief}"
        lines = [", ".join(self.sources[0].operations())]
        for index in range(self.num_shards):
            lines.append(
                f"  shard {index} of {self.num_shards}: on worker:{index}, or, when it dies, on the worker that "
                "takes its shard"
            )
        return "\n".join(lines)


def _shippable_graph(dataset):
    """Returns the GraphDef of a dataset and None, or None and why it must stay on the chief."""
    reason = _bound_to_the_chief(dataset)
    if reason is not None:
        return None, reason
    try:
        text = compat.serialized_graph(dataset).numpy()
    except (tf.errors.OpError, ValueError, TypeError) as error:
        return None, f"it cannot be serialized ({str(error).splitlines()[0][:200]})"
    if len(text) > _LARGEST_GRAPH_BYTES:
        return (
            None,
            f"its arrays are {len(text) >> 20} MiB; store them in files so that the workers can read them",
        )
    graph = tf.compat.v1.GraphDef.FromString(text)
    nodes = (node for function in graph.library.function for node in function.node_def)
    if any("PyFunc" in compat.node_type(node) for node in nodes):
        return None, "it calls a Python function"
    # Variables of a dataset to which a function refers are seen only here.
    if any(node.op == "VarHandleOp" for node in graph.node):
        return None, "it uses a variable of this process"
    return graph, None


def _has_only_tables(dataset: tf.data.Dataset) -> bool:
    """Returns whether lookup tables, which `shard_examples` copies, are all that keeps a pipeline on the chief."""
    kinds = {kind for stage in compat.dataset_nodes(dataset) for kind in costs.operation_types(stage)}
    has_state = any("PyFunc" in kind for kind in kinds) or any(compat.dataset_variables(dataset))
    return "LookupTableFindV2" in kinds and not has_state and example_shards.may_help(dataset)


def _reads_data_service(graph: tf.compat.v1.GraphDef) -> bool:
    nodes = itertools.chain(graph.node, *(function.node_def for function in graph.library.function))
    return any(node.op.startswith("DataServiceDataset") for node in nodes)


def _bound_to_the_chief(dataset) -> str | None:
    for node in compat.dataset_nodes(dataset):
        for function in compat.dataset_functions(node):
            if any("PyFunc" in kind for kind in compat.operation_types(function.graph)):
                return f"`{compat.dataset_type_name(node)}` calls a Python function"
            if any(tensor.dtype == tf.resource for tensor in function.captured_inputs):
                return f"`{compat.dataset_type_name(node)}` uses a table or a variable of this process"
    return None
