"""Describes an input pipeline, so that a resume can tell whether a saved position still refers to the same examples.

Settings that affect only speed or preprocessing, such as `prefetch` or a final `map`, are not part of a description.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import IndexedSource
from tfdist_ext._src.checkpoint.state.input_changes import Batching, InputDescription, InputIdentity
from tfdist_ext._src.checkpoint.state.pass_order import pipelines_of
from tfdist_ext._src.data import graph_fingerprints
from tfdist_ext._src.step.inputs import fingerprints

_NO_EFFECT = frozenset({"Prefetch", "Options", "Cache", "AssertCardinality", "Snapshot"})
_BATCHES = frozenset({"Batch", "PaddedBatch"})
_KEEPS_PREFIX = _NO_EFFECT | _BATCHES | {"Map", "Take", "Repeat"}
_IGNORES_VALUES = _KEEPS_PREFIX | {"Shuffle", "Skip", "Shard", "Zip", "Concatenate"}
_OPAQUE_OPERATIONS = ("PyFunc", "GeneratorDataset")
_NUM_SAMPLED_EXAMPLES, _NUM_SAMPLED_FILES, _SAMPLE_BYTES = 32, 256, 4096
_CHUNK_EXAMPLES = 4096


def describe(dataset: object) -> InputDescription:
    """Returns the description of a plain or distributed dataset."""
    pipelines = pipelines_of(dataset)
    walk = _Walk(pipelines)
    return InputDescription(
        batch_sizes=walk.batch_sizes,
        batching=_batching(pipelines[0]) if len(pipelines) == 1 else None,
        lengths=[int(pipeline.cardinality()) for pipeline in pipelines],
        seeds=walk.seeds,
        num_files=walk.num_files,
        files=_digest(walk.files),
        data=_digest(walk.data),
        values=_digest(walk.values),
        examples=walk.examples,
        transformations=_digest(walk.transformations),
        float_lists=_digest(walk.float_lists) if walk.float_lists else "",
        is_opaque=walk.is_opaque or not pipelines,
        has_unread_files=walk.has_unread_files,
    )


def of_functions(pipeline: tf.data.Dataset) -> str:
    """Returns a fingerprint of all functions of a pipeline, which includes the preprocessing."""
    nodes = compat.dataset_nodes(pipeline, compat.reader_inputs)
    return _digest(_of_function(one.graph) for node in nodes for one in compat.dataset_functions(node))


def float_lists_of_functions(pipeline: tf.data.Dataset) -> list[str]:
    """Returns what `of_functions` does not cover; see `graph_fingerprints.stored_float_lists`."""
    nodes = compat.dataset_nodes(pipeline, compat.reader_inputs)
    return [
        found for node in nodes for one in compat.dataset_functions(node) for found in _float_lists(one.graph)
    ]


def identify(dataset: object) -> InputIdentity:
    """Returns the identity of a plain or distributed dataset. One that cannot be inspected equals no other."""
    try:
        return _inspected(dataset)
    except (tf.errors.OpError, TypeError, ValueError):
        return InputIdentity(contents="", opaque_parts=[weakref.ref(dataset)], circumstances=None)


def _inspected(dataset: object) -> InputIdentity:
    pipelines = pipelines_of(dataset)
    walk = _Walk(pipelines)
    contents = [walk.files, walk.data, walk.values, walk.transformations]
    variables: list[object] = []
    opaque: list[object] = [] if pipelines else [weakref.ref(dataset)]
    for pipeline in pipelines:
        variables += [_of_tensor(tf.convert_to_tensor(one)) for _, one in compat.dataset_variables(pipeline)]
        contents.append([fingerprints.of_table(*table) for table in compat.dataset_tables(pipeline)])
        for node in compat.dataset_nodes(pipeline, compat.reader_inputs):
            graphs = [function.graph for function in compat.dataset_functions(node)]
            contents += [
                [_of_function(graph), *_float_lists(graph), *map(_of_tensor, graph.external_captures)]
                for graph in graphs
            ]
            # A description omits the folder of files and the count of a final `take`, and samples ragged examples.
            whole = [one for one in compat.source_tensors(node) if one.dtype in (tf.string, tf.variant)]
            contents += [_of_all_examples(one) for one in whole if _has_contents(one)]
            contents.append([compat.dataset_settings(node).get("count"), compat.saved_dataset_file(node)])
            if any(map(_is_opaque, graphs)) or not all(map(_has_contents, whole)):
                opaque.append(weakref.ref(node))
    circumstances = _digest([walk.seeds, walk.batch_sizes, walk.file_times, variables])
    return InputIdentity(
        contents=_digest(one for one in contents if any(one)),
        opaque_parts=opaque,
        circumstances=None if opaque or walk.is_opaque or walk.has_unread_files else circumstances,
    )


class _Walk:
    """Collects the parts of a description, from the last transformation to the sources."""

    def __init__(self, pipelines: Iterable[tf.data.Dataset]) -> None:
        self.batch_sizes: list[int] = []
        self.seeds: list[int] = []
        self.files: list[object] = []
        self.data: list[object] = []
        self.values: list[object] = []
        self.examples: list[list[str]] = []
        self.transformations: list[object] = []
        self.float_lists: list[str] = []
        self.file_times: list[int] = []
        self.num_files = 0
        self.reads_files = self.uses_resources = self.is_opaque = self.has_unread_files = False
        for pipeline in pipelines:
            self.reads_files = compat.reads_files(pipeline)
            self.visit(pipeline, frozenset())
            if self.uses_resources:
                self.data += [fingerprints.of_table(*table) for table in compat.dataset_tables(pipeline)]

    def visit(self, node: tf.data.Dataset, readers: frozenset[str]) -> bool:
        """Adds a dataset that is read by transformations of the given kinds; returns whether it yields indices."""
        if isinstance(node, IndexedSource):
            self._add_indexed(node)
            return False
        kind, settings = _kind(node), compat.dataset_settings(node)
        if "batch_size" in settings:
            self.batch_sizes.append(settings.pop("batch_size"))
        self.seeds += [settings.pop(name) for name in ("seed", "seed2") if name in settings]
        if kind != "Shuffle":
            settings.pop("buffer_size", None)
        if kind in ("Take", "Repeat") and readers <= _KEEPS_PREFIX - {"Repeat"}:
            settings.pop("count")  # A larger count only appends examples.
        if kind == "Range":
            self.data.append(settings)
        elif kind not in _NO_EFFECT | {"Map"}:
            self.transformations.append((kind, settings))
        if kind == "Variant":  # Such as the selector of `choose_from_datasets`.
            hidden = compat.hidden_nodes(node)
            self.is_opaque |= hidden is None
            self.transformations.append(graph_fingerprints.stored(hidden or []))
        tensors = compat.source_tensors(node)
        for tensor in tensors:
            self._add_source(tensor, tensors)
        if (file := compat.saved_dataset_file(node)) is not None:
            self._add_files([file])
        of_inputs = [self.visit(source, readers | {kind}) for source in compat.reader_inputs(node)]
        reads_indices = bool(of_inputs) and all(of_inputs)
        # A `map` selects examples if it loads them by index, or if a later transformation looks at its results.
        if kind != "Map" or reads_indices or not readers <= _IGNORES_VALUES:
            for function in compat.dataset_functions(node):
                self._add_function(function.graph)
        holds_indices = len(tensors) == 1 and tensors[0].dtype.is_integer and tensors[0].shape.rank == 1
        return kind == "Range" or holds_indices or (reads_indices and kind in _IGNORES_VALUES - {"Map"})

    def _add_indexed(self, source: IndexedSource) -> None:
        rows = source.indexed_rows
        self.batch_sizes.append(rows.batch_size)
        self.num_files += rows.num_files
        self.files.append(rows.files)
        self.transformations.append((rows.num_shards, rows.order, rows.drops_remainder))
        for settings in map(compat.dataset_settings, compat.dataset_nodes(source)):
            self.seeds += [settings[name] for name in ("seed", "seed2") if name in settings]

    def _add_source(self, tensor: tf.Tensor, components: list[tf.Tensor]) -> None:
        if tensor.dtype == tf.string and self.reads_files:
            # TensorFlow Datasets lists the base name of each file beside its path.
            self._add_files(
                _strings(tensor), are_paths=not any(_are_suffixes(tensor, one) for one in components)
            )
        elif tensor.dtype == tf.variant and tensor.shape.rank:  # Ragged or sparse examples.
            numbers = range(0, len(tensor), -(-len(tensor) // _NUM_SAMPLED_EXAMPLES) or 1)
            self.data += [len(tensor), *(_of_tensor(tf.io.serialize_tensor(tensor[n])) for n in numbers)]
        elif not tensor.shape.num_elements() or not tensor.shape.rank:
            self.data.append(_of_tensor(tensor))
            self.is_opaque |= not _has_contents(tensor)
        else:
            self.data.append(tensor.shape.as_list())
            self.values.append(_of_tensor(tensor))
            rows = tf.gather(tensor, tf.range(0, len(tensor), -(-len(tensor) // _NUM_SAMPLED_EXAMPLES)))
            self.examples.append([row.tobytes().hex() for row in tf.fingerprint(rows).numpy()])

    def _add_files(self, names: list[bytes], *, are_paths: bool = True) -> None:
        """Identifies local files by relative name and a sample of the contents, so that a copy is unchanged."""
        sampled = names[:: max(1, -(-len(names) // _NUM_SAMPLED_FILES))]
        found = list(map(_sample, sampled))
        samples = [one and one[:2] for one in found]
        folder = b"" if None in found else os.fsencode(os.path.commonprefix(names)).rpartition(b"/")[0]
        relative = fingerprints.of_bytes(b"\0".join(name.removeprefix(folder) for name in names))
        self.num_files += len(names) * are_paths
        self.files.append(_digest([relative, samples]))
        self.file_times += [one[2] for one in found if one]
        self.has_unread_files |= are_paths and None in found

    def _add_function(self, graph: tf.Graph) -> None:
        self.transformations.append(_of_function(graph))
        self.float_lists += _float_lists(graph)
        self.data += map(_of_tensor, graph.external_captures)
        self.uses_resources |= any(tensor.dtype == tf.resource for tensor in graph.external_captures)
        self.is_opaque |= _is_opaque(graph)


def _strings(tensor: tf.Tensor) -> list[bytes]:
    return tf.reshape(tensor, [-1]).numpy().tolist()


def _are_suffixes(names: tf.Tensor, paths: tf.Tensor) -> bool:
    if names is paths or paths.dtype != tf.string or names.shape != paths.shape:
        return False
    return all(
        path.endswith(b"/" + name) for name, path in zip(_strings(names), _strings(paths), strict=True)
    )


def _of_all_examples(source: tf.Tensor) -> list[object]:
    if source.dtype != tf.variant:
        return [_of_tensor(source)]
    chunks = (source[start : start + _CHUNK_EXAMPLES] for start in range(0, len(source), _CHUNK_EXAMPLES))
    return [_of_tensor(tf.io.serialize_tensor(chunk)) for chunk in chunks]


def _of_function(graph: tf.Graph) -> list[str]:
    return graph_fingerprints.stored(compat.function_nodes(graph))


def _float_lists(graph: tf.Graph) -> list[str]:
    return graph_fingerprints.stored_float_lists(compat.function_nodes(graph))


def _is_opaque(graph: tf.Graph) -> bool:
    return any(tensor.dtype == tf.variant for tensor in graph.external_captures) or any(
        part in name for name in compat.operation_types(graph) for part in _OPAQUE_OPERATIONS
    )


def _has_contents(source: tf.Tensor) -> bool:
    """Returns False for a scalar variant, which can be a whole dataset."""
    return source.dtype != tf.variant or bool(source.shape.rank)


def _kind(node: tf.data.Dataset) -> str:
    return compat.dataset_type_name(node).lstrip("_").removeprefix("Parallel").partition("Dataset")[0]


def _batching(pipeline: tf.data.Dataset) -> Batching | None:
    """Returns how the last `batch` of a pipeline groups examples, if later transformations keep its batches."""
    node, repeats = pipeline, False
    while (kind := _kind(node)) not in _BATCHES:
        if isinstance(node, IndexedSource):
            rows = node.indexed_rows
            return Batching(rows.batch_size, rows.num_rows if repeats else None, rows.drops_remainder)
        if kind not in _KEEPS_PREFIX or (kind == "Take" and repeats):
            return None
        repeats |= kind == "Repeat"
        (node,) = compat.dataset_inputs(node)
    num_examples = int(compat.dataset_inputs(node)[0].cardinality())
    if repeats and num_examples == tf.data.UNKNOWN_CARDINALITY:
        return None
    settings = compat.dataset_settings(node)
    period = num_examples if repeats and num_examples > 0 else None
    return Batching(settings["batch_size"], period, bool(settings["drop_remainder"]))


def _of_tensor(tensor: tf.Tensor) -> tuple[list[int], str]:
    is_handle = tensor.dtype in (tf.variant, tf.resource)
    return tensor.shape.as_list(), "" if is_handle else fingerprints.of_tensor(tensor)


def _sample(name: bytes) -> tuple[int, str, int] | None:
    """Returns a file's size, a fingerprint of its ends and its modification time; None if it cannot be read here."""
    if not os.path.isfile(name):
        return None
    try:
        status = os.stat(name)
        with open(name, "rb") as file:
            head = file.read(_SAMPLE_BYTES)
            file.seek(max(0, status.st_size - _SAMPLE_BYTES))
            return status.st_size, fingerprints.of_bytes(head + file.read(_SAMPLE_BYTES)), status.st_mtime_ns
    except OSError:
        return None


def _digest(parts: Iterable[object]) -> str:
    return fingerprints.of_bytes(repr(list(parts)).encode())
