"""Checkpoints of the full training state, for fault-tolerant training and exact resume."""
