"""Divides batches among synchronous workers by their speed."""
