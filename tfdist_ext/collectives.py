"""Collective operations between workers, such as all-reduce, all-gather and broadcast."""

from tfdist_ext._src.collectives.compression import TopK
from tfdist_ext._src.collectives.process_group import ProcessGroup

__all__ = ["ProcessGroup", "TopK"]
