"""Writes a SavedModel for serving from a checkpoint, without loading its tables."""
