"""Checkpoints of processes that are killed, run out of disk, or save together."""
