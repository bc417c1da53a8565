"""Collectives that lose a task."""
