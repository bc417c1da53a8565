"""Tells a launcher that a task is alive, and how its job has ended."""
