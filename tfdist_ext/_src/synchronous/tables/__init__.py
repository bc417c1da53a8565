"""Embedding tables whose rows are sharded over synchronous workers."""
