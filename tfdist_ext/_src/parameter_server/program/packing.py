"""How do many small tensors travel as few large ones?

A message between two tasks costs the same whether it carries 40 bytes or 40 kB, and so does every tensor that the
chief has to keep track of. Tensors that go to, or come from, one task are joined end to end, whatever their dtypes:
each is looked at as elements of the shortest one. Large ones go by themselves, because joining copies them. The rows
and IDs of embedding tables, whose number varies, form a second message that starts with their numbers of rows.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

import tensorflow as tf

from tfdist_ext._src.sharding.stacking import Parts, grouped, joined

_PACK_BELOW_BYTES = 512 << 10


@dataclasses.dataclass(frozen=True)
class Group:
    """Tensors that travel as one.

    Attributes:
        device: The parameter server at one end.
        dtype: Dtype of what travels.
        members: Their positions in the list that is packed.
        joined: False for a tensor that goes by itself, in its own shape.
        is_varying: Whether the first dimension of its joined members is only known at run time.
    """

    device: str
    dtype: tf.DType
    members: tuple[int, ...]
    joined: bool
    is_varying: bool = False


class Packing:
    """Packs and unpacks lists of tensors of known types.

    Args:
        specs: `tf.TensorSpec` of each tensor.
        devices: Device of each tensor's parameter server.
        transfer_dtypes: For each tensor the dtype in which it travels, or None for its own. A shorter one rounds.
        below_bytes: Smaller tensors are joined.
        varying: Positions of tensors of which only the first dimension is unknown, and which are joined too.

    Example:
        >>> packing = Packing([tf.TensorSpec([2]), tf.TensorSpec([], tf.int64)], ["/job:ps/task:0"] * 2)
        >>> (bucket,) = packing.pack([tf.constant([1.0, 2.0]), tf.constant(3, tf.int64)])
        >>> tuple(bucket.shape)
        (4,)
        >>> [tensor.numpy().tolist() for tensor in packing.unpack([bucket])]
        [[1.0, 2.0], 3]
    """

    def __init__(
        self,
        specs: Sequence[tf.TensorSpec],
        devices: Sequence[str],
        transfer_dtypes: Sequence[tf.DType | None] | None = None,
        below_bytes: int = _PACK_BELOW_BYTES,
        varying: Collection[int] = (),
    ):
        self.specs = list(specs)
        wanted = [None] * len(self.specs) if transfer_dtypes is None else transfer_dtypes
        self._dtypes = [_as_sent(spec.dtype, bucket) for spec, bucket in zip(self.specs, wanted, strict=True)]
        by_kind: dict[tuple[str, bool], list[int]] = {}
        alone: list[Group] = []
        for position, (spec, device) in enumerate(zip(specs, devices, strict=True)):
            small = (
                spec.shape.is_fully_defined() and spec.shape.num_elements() * spec.dtype.size < below_bytes
            )
            if position in varying or (small and spec.dtype != tf.string):
                by_kind.setdefault((device, position in varying), []).append(position)
            else:
                alone.append(Group(device, self._dtypes[position], (position,), joined=False))
        self.groups = [
            Group(
                device,
                min((self._dtypes[m] for m in members), key=lambda d: d.size),
                tuple(members),
                joined=True,
                is_varying=is_varying,
            )
            for (device, is_varying), members in by_kind.items()
        ] + alone

    @property
    def num_bytes(self) -> int:
        """Bytes of the tensors whose size is known, as they travel."""
        return sum(
            spec.shape.num_elements() * bucket.size
            for spec, bucket in zip(self.specs, self._dtypes, strict=True)
            if spec.shape.is_fully_defined()
        )

    def varying_bytes(self, buckets: Sequence[tf.Tensor]) -> int | tf.Tensor:
        """Returns the bytes of the other joined tensors; outside of a graph, without fetching the buckets."""
        total = 0
        for group, bucket in zip(self.groups, buckets, strict=True):
            if group.is_varying:
                length = tf.size(bucket, tf.int64) if tf.is_symbolic_tensor(bucket) else bucket.shape[0]
                total += (length - _header_length(group)) * group.dtype.size
        return total

    def pack(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns one tensor for each group."""
        return [self.pack_group(group, tensors) for group in self.groups]

    def pack_group(
        self, group: Group, tensors: Sequence[tf.Tensor], tail: Sequence[tf.Tensor] = ()
    ) -> tf.Tensor:
        """Returns the members of one group, out of all tensors, as one tensor.

        Args:
            group: A group of this packing.
            tensors: All tensors.
            tail: Vectors of the group's dtype that are appended, for instance to say a number by a length.
        """
        if group.is_varying:
            return self._pack_varying(group, tensors)
        buckets = [_cast(tensors[position], self._dtypes[position]) for position in group.members]
        if not group.joined:
            return buckets[0]
        flat = [_seen_as(bucket, group.dtype) for bucket in buckets] + list(tail)
        return flat[0] if len(flat) == 1 else tf.concat(flat, axis=0)

    def unpack(self, buckets: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the tensors, in the order in which they were given."""
        tensors = self.unpack_groups(self.groups, buckets)
        return [tensors[position] for position in range(len(self.specs))]

    def unpack_groups(self, groups: Sequence[Group], buckets: Sequence[tf.Tensor]) -> dict[int, tf.Tensor]:
        """Returns the members of some groups by their positions."""
        tensors: dict[int, tf.Tensor] = {}
        for group, bucket in zip(groups, buckets, strict=True):
            tensors.update(zip(group.members, self.unpack_group(group, bucket), strict=True))
        return tensors

    def length(self, group: Group) -> int:
        """Returns the number of elements of a joined group, without a tail."""
        return sum(self._lengths(group))

    def unpack_group(self, group: Group, bucket: tf.Tensor) -> list[tf.Tensor]:
        """Returns the members of one group; a tail is left out."""
        if not group.joined:
            position = group.members[0]
            return [_cast(bucket, self.specs[position].dtype)]
        if group.is_varying:
            return self._unpack_varying(group, bucket)
        lengths = self._lengths(group)
        has_tail = bucket.shape[0] != sum(lengths)
        parts = tf.split(bucket, [*lengths, -1] if has_tail else lengths)
        members = []
        for position, part in zip(group.members, parts, strict=False):
            spec = self.specs[position]
            members.append(_cast(_seen_again(part, self._dtypes[position], spec.shape), spec.dtype))
        return members

    def spec_of(self, group: Group) -> tf.TensorSpec:
        """Returns the type of a packed group without a tail."""
        if not group.joined:
            return tf.TensorSpec(self.specs[group.members[0]].shape, group.dtype)
        return tf.TensorSpec([None if group.is_varying else self.length(group)], group.dtype)

    def unpack_member(self, group: Group, bucket: tf.Tensor, position: int) -> tf.Tensor:
        """Returns one member of a joined group of fixed size."""
        index, lengths, spec = group.members.index(position), self._lengths(group), self.specs[position]
        part = bucket[sum(lengths[:index]) : sum(lengths[: index + 1])]
        return _cast(_seen_again(part, self._dtypes[position], spec.shape), spec.dtype)

    def _stacks(self, group: Group) -> list[list[int]]:
        """Returns the members of a varying group that are converted as one tensor."""
        kinds = grouped((self.specs[member], self._dtypes[member]) for member in group.members)
        return [[group.members[index] for index in same] for same in kinds]

    def _pack_varying(self, group: Group, tensors: Sequence[tf.Tensor]) -> tf.Tensor:
        stacks = [([tensors[m] for m in same], self._dtypes[same[0]]) for same in self._stacks(group)]
        header = joined([Parts.of(own).lengths for own, _ in stacks])
        contents = [header, *(_cast(joined(own), dtype) for own, dtype in stacks)]
        return tf.concat([_seen_as(tensor, group.dtype) for tensor in contents], 0)

    def _unpack_varying(self, group: Group, bucket: tf.Tensor) -> list[tf.Tensor]:
        stacks, start = self._stacks(group), _header_length(group)
        header = _seen_again(bucket[:start], tf.int64, tf.TensorShape([len(group.members)]))
        lengths = tf.split(header, list(map(len, stacks)))
        members: dict[int, tf.Tensor] = {}
        kinds = [(self.specs[same[0]], self._dtypes[same[0]]) for same in stacks]
        sizes = [
            tf.reduce_sum(own) * (spec.shape[1:].num_elements() * dtype.size // group.dtype.size)
            for own, (spec, dtype) in zip(lengths, kinds, strict=True)
        ]
        _, *contents = tf.split(bucket, tf.stack([tf.constant(start, tf.int64), *sizes]), num=1 + len(sizes))
        for same, own, (spec, dtype), content in zip(stacks, lengths, kinds, contents, strict=True):
            whole = _cast(_seen_again(content, dtype, spec.shape), spec.dtype)
            members.update(zip(same, Parts(own).split(whole), strict=True))
        return [members[member] for member in group.members]

    def _lengths(self, group: Group) -> list[int]:
        return [
            self.specs[m].shape.num_elements() * (self._dtypes[m].size // group.dtype.size)
            for m in group.members
        ]


def on_their_ps(groups, buckets) -> list:
    """Returns packed tensors, each on the ps of its group."""
    placed = []
    for group, bucket in zip(groups, buckets, strict=True):
        with tf.device(group.device):
            placed.append(tf.identity(bucket))
    return placed


def _header_length(group: Group) -> int:
    return len(group.members) * tf.int64.size // group.dtype.size


def _as_sent(dtype: tf.DType, bucket: tf.DType | None) -> tf.DType:
    if dtype == tf.bool:
        return tf.int32
    shorter = bucket is not None and dtype.is_floating and dtype.size > bucket.size
    return bucket if shorter else dtype


def _seen_as(tensor: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    """Returns the memory of a tensor as a vector of another dtype, of the same size or shorter."""
    tensor = tensor if tensor.dtype == dtype else tf.bitcast(tensor, dtype)
    return tensor if tensor.shape.rank == 1 else tf.reshape(tensor, [-1])


def _seen_again(part: tf.Tensor, dtype: tf.DType, shape: tf.TensorShape) -> tf.Tensor:
    if part.dtype != dtype:
        ratio = dtype.size // part.dtype.size
        part = tf.bitcast(part if ratio == 1 else tf.reshape(part, [-1, ratio]), dtype)
    return part if part.shape == shape else tf.reshape(part, [-1 if size is None else size for size in shape])


def _cast(tensor: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    return tensor if tensor.dtype == dtype else tf.cast(tensor, dtype)
