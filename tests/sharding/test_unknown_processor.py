"""Kernels compile where LLVM cannot detect the features of the processor."""

from unittest import mock

import pytest

pytestmark = pytest.mark.quick


def test_a_kernel_compiles_without_the_features():
    pytest.importorskip("numba")
    from tfdist_ext._src.sharding.kernels import compiling

    def double(number):
        return 2 * number

    error = RuntimeError("failed to get host cpu features.")
    # Only this package's call fails: Numba would keep its own result for later tests.
    with mock.patch.object(compiling, "llvmlite") as llvmlite:
        llvmlite.binding.get_host_cpu_features.side_effect = error
        assert compiling.kernel(double)(21) == 42
    llvmlite.binding.get_host_cpu_features.assert_called_once()
