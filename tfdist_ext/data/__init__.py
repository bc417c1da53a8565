"""Input sharding, tools to inspect it, a Parquet reader, and a small sample dataset.

Names are loaded on first use, so that those that need no TensorFlow do not import it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist_ext import lazy

if TYPE_CHECKING:
    from tfdist_ext.data.digits import load_digits as load_digits
    from tfdist_ext.data.example_shards import shard_examples as shard_examples
    from tfdist_ext.data.parquet_reader.dataset import parquet as parquet
    from tfdist_ext.data.replicas.distributed_dataset import DistributedDataset as DistributedDataset
    from tfdist_ext.data.replicas.inspection import SharedRows as SharedRows
    from tfdist_ext.data.replicas.inspection import find_shared_rows as find_shared_rows
    from tfdist_ext.data.replicas.inspection import rows_of_step as rows_of_step
    from tfdist_ext.data.replicas.sharding_policy import Sharding as Sharding
    from tfdist_ext.data.sharding import rows_per_replica as rows_per_replica

_HOMES = {
    "DistributedDataset": "replicas.distributed_dataset",
    "SharedRows": "replicas.inspection",
    "Sharding": "replicas.sharding_policy",
    "find_shared_rows": "replicas.inspection",
    "load_digits": "digits",
    "parquet": "parquet_reader.dataset",
    "rows_of_step": "replicas.inspection",
    "rows_per_replica": "sharding",
    "shard_examples": "example_shards",
}
__all__ = [*_HOMES]
__getattr__, __dir__ = lazy.public_names(__name__, _HOMES)
