"""Words messages about input pipelines, and logs them once."""

from __future__ import annotations

import functools
import re
from typing import Any

from absl import logging

SAME_SEED = (
    "If the script shuffles, splits or samples data, call `keras.utils.set_random_seed(1)` at its top, as "
    "`tfdist-ext train` does, and give its other random generators a fixed seed."
)
_METHODS = {
    "DenseToRagged": "ragged_batch",
    "DirectedInterleave": "sample_from_datasets",
    "Generator": "from_generator",
    "Options": "with_options",
    "ShuffleAndRepeat": "shuffle",
    "Tensor": "from_tensors",
    "TensorSlice": "from_tensor_slices",
}
_READERS = ("TFRecord", "TextLine", "FixedLengthRecord", "Csv", "Sql", "Parquet")


def stage(type_name: str) -> str:
    """Returns a stage as users write it, given its class or operation: "`cache()`" for "CacheDatasetV2"."""
    name = re.sub(r"^_|Legacy|Parallel|Dataset(V\d)?$", "", type_name)
    if name in _READERS:
        return f"`{name}Dataset`"
    method = _METHODS.get(name) or re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()
    return f"`{method}()`"


def is_leader(group: Any) -> bool:
    """Returns whether this worker logs what all workers of a process group, or of None, find out."""
    return group is None or group.rank == 0


@functools.cache
def warn_once(text: str) -> None:
    """Logs a warning unless this process has logged it before."""
    logging.warning("%s", text)
