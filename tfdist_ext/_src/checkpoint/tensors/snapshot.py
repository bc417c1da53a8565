"""How do tensors get out of variables, onto disk, and back?

The files are TensorFlow's own: `tf.train.Checkpoint(model=model).restore(prefix)` reads them without this package.
A snapshot copies nothing that is on a CPU: TensorFlow copies a variable's value when it is changed while somebody
holds it, so that the steps after a snapshot pay for what they overwrite, and nobody waits for the disk.
"""

from __future__ import annotations

import dataclasses
import functools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.format import stacks
from tfdist_ext._src.checkpoint.format.bundle import read_tensors
from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.format.increments import saved_specs
from tfdist_ext._src.checkpoint.tensors import (
    adapters,
    contents,
    id_maps,
    matching,
    naming,
    object_graph,
    replica_copies,
    server_tensors,
    shards,
    shares,
    table_reading,
    table_views,
    vocabularies,
)
from tfdist_ext._src.checkpoint.tensors.conversion import all_rows, converted, shifted
from tfdist_ext._src.checkpoint.tensors.early_flush import EarlyFlush
from tfdist_ext._src.checkpoint.tensors.entries import JOINABLE_DTYPES, SLICE_BYTES, Entry
from tfdist_ext._src.sharding import members
from tfdist_ext._src.sharding.disk_table import DiskTable, RowFile, on_disk
from tfdist_ext._src.sharding.dynamic import table as dynamic_table
from tfdist_ext._src.sharding.layout import RowLayout


class Snapshot:
    """The values of all variables below an object, as they are now.

    Attributes:
        entries: `Entry` of each value.
        graph: `TrackableObjectGraph`: which object has which.
        copies: The copies of variables that differ between replicas, by name; `write` leaves them out.
    """

    def __init__(self, entries: Sequence[Entry], graph, copies: Mapping[str, tf.Tensor] | None = None):
        self.entries = list(entries)
        self.graph = graph
        self.copies = copies or {}

    @classmethod
    def of_arrays(cls, arrays: Mapping[str, np.ndarray | tf.Tensor]) -> Snapshot:
        """Makes a snapshot of named values that belong to no object."""
        return cls([Entry(key, "", tf.convert_to_tensor(value)) for key, value in arrays.items()], None)

    @property
    def num_bytes(self) -> int:
        """Bytes of all values; strings count as nothing."""
        return sum(entry.num_bytes for entry in self.entries)

    def as_plain(self) -> dict[str, np.ndarray | bytes]:
        """Returns the values by key, scalar strings as bytes, such that `of_arrays` makes a snapshot of them."""
        plain = {entry.key: entry.tensor.numpy() for entry in self.entries}
        if self.graph is not None:
            plain[compat.OBJECT_GRAPH_KEY] = self.graph.SerializeToString()
        return plain

    def specs(self) -> dict[str, tuple[str, tuple[int, ...]]]:
        """Returns dtype and whole shape by key."""
        return {entry.key: (entry.tensor.dtype.name, entry.whole_shape) for entry in self.entries}

    def write(self, prefix: str) -> list[str]:
        """Writes a bundle, and returns the names of its files; the caller makes them durable.

        Runs on: any thread.

        Raises:
            tf.errors.OpError: What the file system says.
            OSError: The same, to the thread that brings the file to the disk meanwhile.
        """
        entries = [part for entry in self.entries for part in entry.slices()]
        if self.graph is not None:
            text = object_graph.with_save_counter(self.graph).SerializeToString()
            entries.append(Entry(compat.OBJECT_GRAPH_KEY, "", tf.constant(text, tf.string)))
        with EarlyFlush(prefix):
            return server_tensors.write(prefix, entries)


class VariableList:
    """The variables below an object, found once and read at each save.

    Args:
        root: `tf.train.Checkpoint`.

    Attributes:
        root: The `tf.train.Checkpoint` that was listed.
        graph: `TrackableObjectGraph`.
        is_lasting: False where values were read when the list was made: make a new one for each save.
        spans_workers: Whether a variable is sharded over workers.
        as_saved: The keys that the last `assign` read from the same key, without any conversion.
        replicas: The variables whose copies may differ between replicas, by key.
    """

    def __init__(self, root):
        self.root = root
        self.as_saved: list[str] = []
        self._values, self.graph, self._objects = compat.object_graph(root)
        self.is_lasting = not any(isinstance(value, tf.Tensor) for _, value in self._values.values())
        self._shards: dict[str, list[shards.Shard]] = {}
        self._stored: dict[tuple[str, int], tf.Variable] = {}
        for key, (trackable, _) in self._values.items():
            if found := shards.addressable(trackable):
                self._shards[key] = found
                self._stored |= {(key, shard.index): shard.copies[0] for shard in found}
            elif (variable := compat.stored_variable(trackable)) is not None:
                self._stored[key, 0] = variable
        owners = {key: trackable for key, (trackable, _) in self._values.items()}
        self.replicas = replica_copies.find(owners, self._objects)
        self.spans_workers = any(map(shards.spans_workers, self._shards.values()))
        self._on_servers = server_tensors.ServerCopies(self._stored)
        small = {
            place: variable
            for place, variable in self._stored.items()
            if place[0] not in self._shards
            or variable.shape.num_elements() * variable.dtype.size <= SLICE_BYTES
        }
        self._small_on_servers = (
            self._on_servers if len(small) == len(self._stored) else server_tensors.ServerCopies(small)
        )

    def __contains__(self, variable) -> bool:
        return any(trackable is variable for trackable, _ in self._values.values())

    @property
    def ids(self) -> set[int]:
        """`id` of each object that has values."""
        return {id(trackable) for trackable, _ in self._values.values()}

    def keys_of(self, variables: Sequence[Any]) -> list[str]:
        """Returns the keys of some of the variables."""
        wanted = {
            id(one) for variable in variables for one in (variable, getattr(variable, "_value", variable))
        }
        return [key for key, (trackable, _) in self._values.items() if id(trackable) in wanted]

    def objects_by_key(self) -> dict[str, Any]:
        """Returns the object that each key belongs to."""
        pairs = zip(self.graph.nodes, self._objects, strict=True)
        return {one.checkpoint_key: value for node, value in pairs for one in node.attributes[:1]}

    def paths(self) -> dict[str, str]:
        """Returns the paths of Keras variables by key, with the names of values and tables, and the vocabularies."""
        return {**self._paths, **vocabularies.describe(list(self.layers.values()))}

    @functools.cached_property
    def _paths(self) -> dict[str, str]:
        scales = {
            key: scale
            for one in self.layers.values()
            if (scale := compat.lora_scale(one.layer)) is not None
            for key in self.keys_of(
                [weight for weight in one.layer.weights if weight.name.startswith("lora_")]
            )
        }
        described = {contents.NAMES: self.described.names, contents.LORA_SCALES: scales}
        texts = {entry: json.dumps(value) for entry, value in described.items()}
        return {**self.described.paths, **texts, **stacks.describe(self._stacks)}

    @functools.cached_property
    def layers(self) -> dict[int, naming.NamedLayer]:
        """All layers, by `id`."""
        return naming.layers_of_state(self.graph, self._objects)

    @property
    def vocabulary_layers(self) -> list[naming.NamedLayer]:
        """The layers that map features to IDs."""
        return [one for one in self.layers.values() if isinstance(one.layer, vocabularies.LAYERS)]

    @functools.cached_property
    def described(self) -> contents.Contents:
        """The description of these variables for matching."""
        found = {key: getattr(trackable, "path", None) for key, (trackable, _) in self._values.items()}
        paths = {key: path for key, path in found.items() if isinstance(path, str)}
        names = naming.names_of_values(self.graph, self._objects, self.layers)
        described = contents.Contents(self.graph, self.specs(), paths, names)
        return dataclasses.replace(described, maps=list(self._maps(described)))

    @functools.cached_property
    def _stacks(self) -> dict[str, stacks.Stack]:
        return table_views.stacks_of(self.objects_by_key(), self.described.names)

    @functools.cached_property
    def by_table(self) -> contents.Contents:
        """Like `described`, with a view for each table of a collection."""
        return table_views.expanded(self.described, self._stacks)

    def _maps(self, described: contents.Contents) -> Iterator[id_maps.MapKeys]:
        key_of = {id(trackable): key for key, (trackable, _) in self._values.items()}
        for table in dynamic_table.tables_among([trackable for trackable, _ in self._values.values()]):
            rows, num_rows = key_of.get(id(table.variable)), table.variable.shape[:1]
            slots = [
                key
                for key, (_, variable, _) in described.slots.items()
                if variable == rows and (spec := described.specs.get(key)) and spec[1][:1] == num_rows
            ]
            for number, (entries, totals) in enumerate(table.maps):
                if id(entries) in key_of:
                    with_rows = (None, []) if number else (rows, slots)
                    yield id_maps.MapKeys(table, key_of[id(entries)], key_of[id(totals)], *with_rows)

    def _shards_of(self, key: str) -> list[shards.Shard]:
        """Returns the addressable shards of a variable; an unsharded one is its own."""
        if key in self._shards:
            return self._shards[key]
        variable = self._stored[key, 0]
        return [shards.Shard(variable, RowLayout.contiguous(variable.shape[:1]), 0)]

    def beside(self, prefix: str, path_of: Mapping[str, str]) -> tuple[contents.Contents, contents.Contents]:
        """Describes a file, which was saved with the given `paths()`, and these variables, for matching."""
        saved = contents.Contents(saved_graph(prefix), saved_specs(prefix), path_of, {})
        model_name = next((one.layer.name for one in self.layers.values() if not one.name), "")
        saved, here = contents.comparable(saved, self.described, model_name, naming.known_classes())
        return table_views.expanded(saved, stacks.listed(path_of)), table_views.expanded(here, self._stacks)

    def specs(self) -> dict[str, tuple[str, tuple[int, ...]] | None]:
        """Returns dtype and shape by key, None where nobody knows before reading."""
        return {key: _spec_of(trackable, value) for key, (trackable, value) in self._values.items()}

    def take_part_in_snapshot(self) -> Snapshot:
        """Takes part in the sums over workers of the chief's `snapshot`, and returns this worker's shards."""
        for trackable, value in self._values.values():
            if compat.holds_parts(trackable):
                compat.read_for_saving(trackable, value)
        own = {key: found for key, found in self._shards.items() if shards.spans_workers(found)}
        return Snapshot(
            [shard.entry(key) for key, found in own.items() for shard in found if not shard.is_duplicate],
            None,
        )

    def snapshot(self, *, outlives_step: bool = True) -> Snapshot:
        """Reads all values, except the shards of other workers.

        Runs on: the task that updates these variables, between two steps.

        Args:
            outlives_step: Whether the snapshot is used after the next update. If not, large shards on parameter
                servers are read when they are written: while their buffer is held, even a lookup copies it.
        """
        copies = (self._on_servers if outlives_step else self._small_on_servers).copies()
        entries = []
        of_replicas: dict[str, tf.Tensor] = {}
        for key, (trackable, value) in self._values.items():
            if (replicas := self.replicas.get(key)) is not None:
                parts = replicas.read(key)
                of_replicas |= parts if replicas.need_saving(list(parts.values())) else {}
            if replicas is not None and replicas.is_accumulator:
                entries.append(Entry(key, "", replicas.total(list(parts.values()))))
            elif key in self._shards:
                entries += [shard.entry(key, copies.get((key, shard.index))) for shard in self._shards[key]]
            elif (key, 0) in copies:
                entries.append(Entry(key, "", copies[key, 0]))
            else:
                entries += [Entry(key, *part) for part in compat.read_for_saving(trackable, value).items()]
        return Snapshot(entries, self.graph, of_replicas)

    def restored_entries(self, *, is_chief: bool) -> list[Entry]:
        """Returns the variables among `as_saved` that this worker saves. No other worker takes part."""
        found = []
        for key in self.as_saved:
            own = self._shards_of(key) if key in self._shards or (key, 0) in self._stored else []
            if is_chief or shards.spans_workers(own):
                found += [shard.entry(key) for shard in own if shard.is_whole_value]
        return found

    def put_back(self, snapshot: Snapshot) -> None:
        """Gives all variables the values of a snapshot that this made.

        Runs on: every task that holds the variables, between two steps.
        """
        others: dict[int, tuple[Any, dict[str, tf.Tensor]]] = {}
        for entry in snapshot.entries:
            trackable, _ = self._values[entry.key]
            if entry.key in self._shards:
                (shard,) = (shard for shard in self._shards[entry.key] if shard.index == entry.shard)
                shard.assign(entry.tensor)
            elif (entry.key, 0) in self._on_servers.keys:
                self._stored[entry.key, 0].assign(entry.tensor)
            elif entry.key in self.replicas:
                self.replicas[entry.key].restore(entry.tensor, entry.key, snapshot.copies)
            else:
                others.setdefault(id(trackable), (trackable, {}))[1][entry.key] = entry.tensor
        for trackable, values in others.values():
            compat.restore_from_values(trackable, values)

    @property
    def is_restored_in_place(self) -> bool:
        """Whether reading a damaged file can leave variables partly overwritten."""
        return bool(self._shards or self._on_servers.keys)

    def read(self, prefix: str, skipped: Sequence[str] = ()) -> None:
        """Gives all variables that a file has their values, by position; see `restore`."""
        self.assign(
            prefix, object_graph.matched(object_graph.without(saved_graph(prefix), skipped), self.graph)
        )

    def assign(
        self,
        prefix: str,
        sources: Mapping[str, str],
        source_of: Callable[[str], str | None] = str,
        merges: Mapping[str, adapters.Adapter] | None = None,
        saved: contents.Contents | None = None,
        copies: Mapping[str, np.ndarray] | None = None,
    ) -> None:
        """Reads the saved key `sources[key]` into each variable; casts it, or copies the common rows, if necessary.

        The saved adapter `merges[key]` is added to the value. If sources are views, `saved` describes the checkpoint.
        `copies` are this worker's saved `Snapshot.copies`.
        """
        targets, sharded, joined, files, replicated = [], [], [], [], []
        specs, merges = saved_specs(prefix), merges or {}
        saved = saved or contents.Contents(None, specs, {}, {})
        has_tables = dynamic_table.exists() or members.exists() or saved.views
        here = self.by_table if has_tables else contents.Contents(None, {}, {}, {})
        reader = table_reading.Reader(prefix, saved.views, source_of)
        slices = reader.slices
        others: dict[int, tuple[Any, dict[str, str]]] = {}
        found = object_graph.with_parts(sources, self._values)
        found |= {key: source for key, source in sources.items() if key in here.views}
        wanted = {key: source for key, source in found.items() if reader.place(source)[0]}
        for keys in (one for one in here.maps if one.entries in wanted):
            has_new_keys = keys.entries in here.views and wanted[keys.entries] not in saved.views
            if has_new_keys or saved.specs[wanted[keys.entries]] != here.specs[keys.entries]:
                moved = {
                    key: reader.parts(wanted.pop(key), here.views.get(key))
                    for key in (*keys.weights, *keys.slots)
                    if key in wanted
                }
                id_maps.restore_resized(keys, moved, {key: self._shards_of(here.whole(key)) for key in moved})
        wanted = table_reading.with_whole_stacks(wanted, saved, here)
        tables = {
            key: wanted.pop(key) for key in list(wanted) if key in here.views or wanted[key] in saved.views
        }
        for key, parts in _slices_of_tables(reader, tables, here, merges).items():
            if (table := on_disk(self._values[key][0])) is not None and (file := _local_copy(parts, table)):
                files.append((table, file))
            else:
                sharded += [(shard, parts) for shard in self._shards_of(key)]
        self.as_saved = []
        for key, source in wanted.items():
            (trackable, value), (saved_key, _) = self._values[key], reader.place(source)
            parts, spec = slices[saved_key], _spec_of(trackable, value) or specs[saved_key]
            if is_converted := spec != specs[saved_key]:
                parts = converted(parts, *spec)
            if key in merges:
                parts, is_converted = adapters.merged(parts, merges[key], slices), True
            # A replica's copy need not be the saved value.
            if key == saved_key and not is_converted and key not in self.replicas:
                self.as_saved.append(key)
            if key in self._shards:
                sharded += [(shard, parts) for shard in self._shards[key]]
            elif (table := on_disk(trackable)) is not None and (file := _local_copy(parts, table)):
                files.append((table, file))
            elif spec[1] != specs[saved_key][1]:
                sharded += [(shard, parts) for shard in self._shards_of(key)]
            elif key in self.replicas:
                replicated.append((self.replicas[key], _whole(parts), "" if is_converted else saved_key))
            elif is_converted or (parts[0].dtype not in JOINABLE_DTYPES and len(parts) > 1):
                joined.append((trackable, {key: _whole(parts)}))
            elif (key, 0) in self._on_servers.keys and parts[0].changes is None:
                targets.append((saved_key, self._stored[key, 0]))
            else:
                others.setdefault(id(trackable), (trackable, {}))[1][key] = saved_key
        # Local unsharded variables are assigned last, so that a damaged file changes none of them.
        plain = [key for _, saved_keys in others.values() for key in saved_keys.values()]
        read = {key: _whole(slices[key]) for key in plain if slices[key][0].changes is not None}
        read |= shares.read_all(prefix, {key: specs[key] for key in plain if key not in read})
        shards.restore(sharded)
        server_tensors.read_into(prefix, targets)
        for trackable, saved_keys in others.values():
            compat.restore_from_values(trackable, {key: read[one] for key, one in saved_keys.items()})
        for replicas, value, saved_key in replicated:
            replicas.restore(value, saved_key, copies or {})
        for table, file in files:
            table.file = file
        for trackable, values in joined:
            compat.restore_from_values(trackable, values)
        for one in self.layers.values():
            # This layer computes with constants that it derives from its variables.
            if isinstance(one.layer, keras.layers.Normalization):
                one.layer.finalize_state()


def _slices_of_tables(
    reader: table_reading.Reader,
    sources: Mapping[str, str],
    here: contents.Contents,
    merges: Mapping[str, adapters.Adapter],
) -> dict[str, list[StoredSlice]]:
    """Returns the slices for each variable in their stored order, given values that are views on either side."""
    found: dict[str, list[StoredSlice]] = {}
    for key in sorted(sources, key=lambda key: reader.place(sources[key])):
        view, spec = here.views.get(key), here.specs[key]
        assert spec is not None
        rows = view.rows if view else range(spec[1][0])
        parts = converted(reader.parts(sources[key], view), spec[0], (len(rows),))
        if key in merges:
            parts = adapters.merged(parts, merges[key], reader.slices)
        found.setdefault(here.whole(key), []).extend(shifted(parts, rows.start))
    return found


def _whole(slices: Sequence[StoredSlice]) -> tf.Tensor:
    """Reads a tensor without holding it twice."""
    if len(slices) == 1:
        return slices[0].read()
    value = None
    with tf.device(server_tensors.HERE):
        for stored in slices:
            rows = stored.read()
            if value is None:
                value = tf.zeros([slices[-1].stop, *rows.shape[1:]], rows.dtype)
            value = tf.raw_ops.InplaceUpdate(x=value, i=tf.range(stored.start, stored.stop), v=rows)
    return value


def _local_copy(slices: Sequence[StoredSlice], table: DiskTable) -> RowFile | None:
    try:
        return RowFile(all_rows(slices, table))
    except OSError as error:
        logging.warning(
            "A table cannot be kept in the temporary directory, so it is restored into memory: %s. Set TMPDIR to a "
            "local disk with more space.",
            error,
        )
        return None


def saved_graph(prefix: str):
    """Returns the `TrackableObjectGraph` of a file, or raises `ValueError` if it is damaged."""
    (text,) = read_tensors(prefix, [compat.OBJECT_GRAPH_KEY]).values()
    return compat.TrackableObjectGraph.FromString(text)


def restore(
    variables: VariableList,
    prefix: str,
    *,
    path_of: Mapping[str, str],
    allow_missing: Sequence[str] = (),
    skipped: Sequence[str] = (),
    source_of: Callable[[str], str | None] = str,
    copies: Mapping[str, np.ndarray] | None = None,
) -> list[str]:
    """Gives variables the values of a file; changes nothing if it does not match them.

    Runs on: every task that holds the variables.

    Args:
        variables: All of them exist.
        prefix: The file.
        path_of: The `VariableList.paths()` that the file was saved with.
        allow_missing: Patterns of names that may be in the file or in the program alone.
        skipped: Paths of objects that are neither compared nor restored.
        source_of: Maps a saved key to the key whose tensor is read in its place, or to None to read nothing.
        copies: This worker's saved `Snapshot.copies`.

    Returns:
        Warnings about values that were matched by position, or allowed to be missing.

    Raises:
        CheckpointMismatchError: Names, shapes or dtypes differ; the message has all of them.
        tf.errors.DataLossError: The file is damaged.
    """
    saved, here = variables.beside(prefix, path_of)
    found = matching.match(saved, here, skipped, allow_missing)
    if found.problem is not None:
        raise errors.CheckpointMismatchError(
            f"The checkpoint {prefix} does not match the program:\n{found.problem}"
        )
    variables.assign(prefix, found.sources, source_of, saved=saved, copies=copies)
    return found.notes


def _spec_of(trackable, value) -> tuple[str, tuple[int, ...]] | None:
    variable = getattr(trackable, "_value", trackable)
    shape, dtype = getattr(variable, "shape", None), getattr(variable, "dtype", None)
    has_parts = isinstance(value, dict) and not isinstance(variable, compat.ShardedVariable)
    if shape is None or not isinstance(dtype, tf.DType) or has_parts:
        return None
    return dtype.name, tuple(shape)
