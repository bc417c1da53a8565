"""Reads the directories of `tf.train.CheckpointManager`, and never changes their files."""
