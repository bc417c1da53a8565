"""Fetches the rows of tables that are sharded over workers."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import host_ops
from tfdist_ext._src.collectives.host_ops import HostCall
from tfdist_ext._src.sharding import ids as ids_lib
from tfdist_ext._src.sharding.lookups.stacks import Request
from tfdist_ext._src.sharding.stacking import Parts, joined
from tfdist_ext._src.sharding.storage import TableShard
from tfdist_ext._src.synchronous.tables import routing


def fetch(call: HostCall, is_checked: tf.Tensor, requests: Sequence[Request]) -> list[tf.Tensor]:
    """A `Fetch`, given what runs its two collectives and whether invalid IDs are an error. Runs on every worker."""
    group = requests[0].tables[0].value.host.group
    stacks = [routing.stack_of_tables(request.tables) for request in requests]
    messages = [[ids_lib.out_of_range_message(table.variable) for table in one.tables] for one in requests]

    def request_rows(checks: np.ndarray, problems: np.ndarray, *arrays: np.ndarray) -> list[np.ndarray]:
        problem = max(problems).decode()
        return routing.request_rows(group, stacks, messages if checks else None, *arrays, problem=problem)

    problems = tf.stack(["", *(problem for one in requests for problem in one.problems)])
    inputs = [tensor for one in requests for tensor in (joined(one.ids), Parts.of(one.ids).lengths)]
    specs = [tf.TensorSpec([n], tf.int64) for one in requests for n in (None, len(one.tables), *[None] * 4)]
    try:
        vectors = call(request_rows, [is_checked, problems, *inputs], specs)
    except routing.InvalidIdError as error:  # In a graph, TensorFlow makes the same conversion.
        raise tf.errors.InvalidArgumentError(None, None, str(error)) from None
    answers = []
    for index, (tables, _, states, _) in enumerate(requests):
        rows, counts, *rest = vectors[6 * index : 6 * index + 6]
        if stacks[index].is_one_matrix:
            (shard,), (wanted, *others) = states[0], rest
            if tf.executing_eagerly() or not host_ops.shares_buffers():  # The call would copy the shard.
                shard, wanted = tf.gather(shard, wanted), tf.range(tf.size(wanted, tf.int64))
            answers += [shard, wanted, *others]
            continue
        shards = [TableShard(table, 0, state) for table, state in zip(tables, states, strict=True)]
        answers += [tables[0].read(shards, Parts(counts).split(rows)), *rest]
    specs = [request.tables[0].row_spec for request in requests]
    return call(functools.partial(routing.return_rows, group), answers, specs)
