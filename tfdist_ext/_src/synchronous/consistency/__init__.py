"""Keeps the model state of synchronous workers identical, and reports differences."""
