"""Checks that all tasks of a job run the same program with the same settings."""
