"""Elastic training: its options, the membership protocol and the eviction rule. Nothing here imports TensorFlow."""
