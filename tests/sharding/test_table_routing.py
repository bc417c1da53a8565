"""Stacked tables route IDs, rows and gradients like a lookup in each whole table."""

import concurrent.futures
import threading

import numpy as np
import pytest

from tfdist_ext._src.sharding import repeats
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.table_stack import TableStack
from tfdist_ext._src.synchronous.tables import routing

pytestmark = pytest.mark.quick
SIZES = (5000, 1, 70, 300)
MESSAGES = [[f"table {index} has no row" for index in range(len(SIZES))]]


def on_workers(size, function):
    """Returns the future of `function(group)` for each rank."""
    barrier, sent = threading.Barrier(size, timeout=60), {}

    class Group:
        def __init__(self, rank):
            self.rank, self.size, self.task_names = rank, size, [f"worker {one}" for one in range(size)]

        def all_to_all(self, arrays, name):
            sent[name, self.rank] = arrays
            barrier.wait()
            return [sent[name, rank][self.rank] for rank in range(size)]

    with concurrent.futures.ThreadPoolExecutor(size) as pool:
        return [pool.submit(function, Group(rank)) for rank in range(size)]


def shard_of(table, layout, rank):
    blocks = [table[block.start : block.start + block.size] for block in layout.blocks_of(rank)]
    return np.concatenate([table[:0], *blocks])


@pytest.mark.parametrize("size", [2, 3, 40])
@pytest.mark.parametrize("min_compiled", [0, 2**62])
def test_rows_and_gradients_equal_those_of_whole_tables(size, min_compiled, monkeypatch):
    monkeypatch.setattr(repeats, "MIN_COMPILED_IDS", min_compiled)
    random = np.random.default_rng(size)
    tables = [random.random((rows, 2)) for rows in SIZES]
    layouts = [RowLayout.interleaved(rows, size).rotated(index) for index, rows in enumerate(SIZES)]
    # Worker 0 has no examples.
    ids = [[random.integers(-n, n, random.integers(30) * bool(rank)) for n in SIZES] for rank in range(size)]

    def step(group):
        own, shards = (
            ids[group.rank],
            [shard_of(*pair, group.rank) for pair in zip(tables, layouts, strict=True)],
        )
        stack = TableStack(layouts)
        arguments = np.concatenate(own), np.array(list(map(len, own)))
        rows, sizes, *rest = routing.request_rows(group, [stack], MESSAGES, *arguments)
        wanted = zip(shards, np.split(rows, sizes.cumsum()[:-1]), strict=True)
        (found,) = routing.return_rows(group, np.concatenate([shard[part] for shard, part in wanted]), *rest)
        values, rows, sizes = routing.send_gradients(group, [stack], found, *arguments)
        gradients = [np.zeros_like(shard) for shard in shards]
        for table, row, value in zip(np.arange(len(SIZES)).repeat(sizes), rows, values, strict=True):
            gradients[table][row] = value
        return found, gradients

    expected = [np.zeros_like(table) for table in tables]
    for own in ids:
        for total, table, wanted in zip(expected, tables, own, strict=True):
            np.add.at(total, wanted, table[wanted])
    for rank, future in enumerate(on_workers(size, step)):
        found, gradients = future.result()
        whole = [table[wanted] for table, wanted in zip(tables, ids[rank], strict=True)]
        np.testing.assert_array_equal(found, np.concatenate(whole))
        for gradient, total, layout in zip(gradients, expected, layouts, strict=True):
            np.testing.assert_allclose(gradient, shard_of(total, layout, rank), rtol=1e-12)


@pytest.mark.parametrize("invalid", [70, -71])
def test_an_id_that_is_a_row_of_another_table_is_invalid(invalid):
    stack = TableStack([RowLayout.interleaved(rows, 2) for rows in SIZES])

    def request(group):
        ids = np.array([4999, invalid if group.rank else 69, 299])
        routing.request_rows(group, [stack], MESSAGES, ids, np.array([1, 0, 1, 1]))

    for future in on_workers(2, request):
        with pytest.raises(routing.InvalidIdError, match=f"table 2 has no row {invalid} on worker 1"):
            future.result()
