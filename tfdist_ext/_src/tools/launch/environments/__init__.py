"""Builds a Python environment for a job on a host that has only Python."""
