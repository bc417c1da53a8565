"""Fully sharded data parallelism (ZeRO stage 3): weights are stored in shards and gathered for each use."""
