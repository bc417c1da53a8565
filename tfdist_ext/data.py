"""Input sharding, tools to inspect it, a Parquet reader, and a small sample dataset."""

from typing import TYPE_CHECKING

from tfdist_ext._src.base import lazy

if TYPE_CHECKING:
    from tfdist_ext._src.data.digits import load_digits
    from tfdist_ext._src.data.example_shards import shard_examples
    from tfdist_ext._src.data.parquet_reader.dataset import parquet
    from tfdist_ext._src.data.replicas.inspection import SharedRows, find_shared_rows, rows_of_step
    from tfdist_ext._src.step.inputs.shares import rows_per_replica

__all__ = [
    "SharedRows",
    "find_shared_rows",
    "load_digits",
    "parquet",
    "rows_of_step",
    "rows_per_replica",
    "shard_examples",
]
__getattr__, __dir__ = lazy.public_names(__name__)
