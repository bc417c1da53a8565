"""Runs `evaluate` and `predict` without a meeting of the workers for every batch."""
