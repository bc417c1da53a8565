"""Compiles loops with Numba, and gives them vector operations on rows of any width."""

from __future__ import annotations

import functools
import pathlib
import threading
import types
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import llvmlite.binding
import numba
import numpy as np
from llvmlite import ir
from numba.core import cgutils

_LANES = (16, 4, 1)
_INDEX, _INT, _BYTES = ir.IntType(64), ir.IntType(32), ir.IntType(8).as_pointer()
_CACHE_LINE_BYTES = 64
_compiling = threading.Lock()


def kernel(function: Any) -> Callable[..., Any]:
    """Compiles a function for the types of its arguments, and caches the result on disk if that is possible."""

    @functools.cache
    def compiled(*kinds: Any) -> Callable[..., Any]:
        # Workers that add different variants to one index of Numba's cache can overwrite each other's code.
        variant = (kinds, _cpu_features(), pathlib.Path(__file__).read_bytes())
        own = types.FunctionType(function.__code__, function.__globals__)
        own.__qualname__ = f"{function.__name__}_{zlib.crc32(repr(variant).encode()):x}"
        jit = functools.partial(numba.njit, kinds, nogil=True, error_model="numpy")
        try:
            return jit(cache=True)(own)
        except Exception:  # The cache is read-only or damaged. Any other error recurs.
            return jit()(own)

    variants: dict[object, Callable[..., Any]] = {}

    @functools.wraps(function)
    def call(*arguments: Any) -> Any:
        key = tuple(
            (x.dtype, x.ndim, x.flags.writeable) if isinstance(x, np.ndarray) else type(x) for x in arguments
        )
        if key not in variants:
            with _compiling:
                variants[key] = compiled(*map(_contiguous_type, arguments))
        return variants[key](*arguments)

    return call


def _cpu_features() -> str:
    try:
        return llvmlite.binding.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM cannot detect them on every system. Numba then compiles for none.
        return ""


def _contiguous_type(value: Any) -> Any:
    """Returns the type of an argument. Numba then rejects strided arrays, which `row_operation` would misread."""
    return numba.typeof(value).copy(layout="C") if isinstance(value, np.ndarray) else numba.typeof(value)


def _row(context: Any, builder: Any, kind: Any, matrix: Any, index: Any) -> tuple[Any, Any]:
    """Returns the address and the width of a row."""
    array = context.make_array(kind)(context, builder, matrix)
    width = builder.extract_value(array.shape, 1)
    return builder.gep(array.data, [builder.mul(index, width)]), width


def row_operation(formula: Callable[..., Sequence[Any]]) -> Any:
    """Returns `operation(matrices, rows, scalars)` for kernels. LLVM would not vectorize a loop over a short row.

    The operation checks nothing: the matrices must have one width and dtype, and the int64 rows must exist.

    Args:
        formula: Takes an `IRBuilder`, and a vector from each row and of each scalar. Returns new values for the first
            rows.
    """

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        matrices, indices, scalars = (cgutils.unpack_tuple(builder, one) for one in arguments)
        rows = [
            _row(context, builder, *one) for one in zip(signature.args[0], matrices, indices, strict=True)
        ]
        element, start = context.get_value_type(signature.args[0][0].dtype), _INDEX(0)
        for lanes in _LANES:
            vector, stop = ir.VectorType(element, lanes), builder.and_(rows[0][1], _INDEX(-lanes))
            firsts = (builder.insert_element(vector(None), scalar, _INT(0)) for scalar in scalars)
            repeated = [builder.shuffle_vector(one, one, ir.VectorType(_INT, lanes)(None)) for one in firsts]
            with cgutils.for_range_slice(builder, start, stop, _INDEX(lanes)) as (column, _):
                places = [builder.bitcast(builder.gep(row, [column]), vector.as_pointer()) for row, _ in rows]
                results = formula(builder, *(builder.load(place, align=1) for place in places), *repeated)
                for result, place in zip(results, places, strict=False):
                    builder.store(result, place, align=1)
            start = stop

    def operation(_: Any, matrices: Any, rows: Any, scalars: Any) -> Any:
        indices = numba.types.UniTuple(numba.int64, len(matrices))
        return numba.void(matrices, indices, numba.types.Tuple([matrices[0].dtype] * len(scalars))), generate

    return numba.extending.intrinsic(operation)


def square_root(builder: Any, vector: Any) -> Any:
    """Returns the correctly rounded roots, within a formula."""
    name = f"llvm.sqrt.v{vector.type.count}{vector.type.element.intrinsic_name}"
    function = cgutils.get_or_insert_function(
        builder.module, ir.FunctionType(vector.type, [vector.type]), name
    )
    return builder.call(function, [vector])


def _prefetch(_: Any, matrix: Any, row: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        address, width = _row(context, builder, matrix, *arguments)
        kind = ir.FunctionType(ir.VoidType(), [_BYTES, _INT, _INT, _INT])
        function = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
        step = _INDEX(8 * _CACHE_LINE_BYTES // matrix.dtype.bitwidth)
        with cgutils.for_range_slice(builder, _INDEX(0), width, step) as (column, _):
            builder.call(
                function, [builder.bitcast(builder.gep(address, [column]), _BYTES), *map(_INT, (0, 2, 1))]
            )

    return numba.void(matrix, numba.int64), generate


# Starts to load a row into the second-level cache. The row need not exist.
prefetch: Any = numba.extending.intrinsic(_prefetch)
