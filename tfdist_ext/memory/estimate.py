"""The result of `tfdist_ext.estimate_memory`."""

from tfdist_ext._src.tools.memory.estimate import MemoryEstimate

__all__ = ["MemoryEstimate"]
