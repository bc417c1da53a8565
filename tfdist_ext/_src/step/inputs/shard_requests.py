"""Recognizes the mark that `shard_examples` leaves in a pipeline."""

import tensorflow as tf

from tfdist_ext._src.base import compat

MARKER = "tfdist_ext_shard_examples"


def is_requested(dataset: tf.data.Dataset) -> bool:
    """Returns whether `shard_examples` was applied to a pipeline."""
    return any(compat.stage_name(stage) == MARKER for stage in compat.dataset_nodes(dataset))
