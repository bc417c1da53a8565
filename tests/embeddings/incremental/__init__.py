"""Tests of incremental checkpoints."""
