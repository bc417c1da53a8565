"""Layouts and the division of an optimizer, without workers."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

import tfdist_ext
from tfdist_ext import Layout
from tfdist_ext._src.sharding.optimizer_plan import Request, choose_axis, divide

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: Layout(tensor=0), "positive integer"),
        (lambda: Layout(tensor=2, pipeline=3).num_copies(4), "a multiple of 6 workers"),
        (lambda: Layout(tensor=2).num_copies(3), "a multiple of 2 workers; the cluster has 3"),
        (lambda: Layout(data=3, pipeline=2).num_copies(4), "requires 6 workers"),
        (lambda: tfdist_ext.MultiWorkerMirroredStrategy(layout=Layout(tensor=2)), "the cluster has 1"),
        (
            lambda: tfdist_ext.MultiWorkerMirroredStrategy(layout={"tensor": 2}),
            "must be a `tfdist_ext.Layout`",
        ),
        (
            lambda: tfdist_ext.MultiWorkerMirroredStrategy(
                shard_optimizer=True, compression=tfdist_ext.TopK(fraction=0.1)
            ),
            "unsupported",
        ),
    ],
)
def test_invalid_arguments(create, message):
    with pytest.raises(ValueError, match=message):
        create()


@given(
    st.lists(st.tuples(st.lists(st.integers(1, 40), min_size=1, max_size=4), st.booleans()), min_size=1),
    st.integers(1, 9),
)
def test_workers_differ_by_at_most_one_indivisible_piece(variables, num_workers):
    requests = [
        Request(tuple(shape), choose_axis(shape, num_workers), is_whole) for shape, is_whole in variables
    ]
    loads, pieces = [0] * num_workers, []
    for (shape, axis, is_whole), sizes in zip(requests, divide(requests, num_workers), strict=True):
        assert (max(sizes) if is_whole else sum(sizes)) == sum(sizes) == shape[axis]
        width = math.prod(shape) // shape[axis]
        loads = [load + size * width for load, size in zip(loads, sizes, strict=True)]
        pieces.append(math.prod(shape) if is_whole else width)
    assert max(loads) - min(loads) <= max(pieces)
