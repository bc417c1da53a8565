"""Whole training programs, written without this package, compared with their single-device runs."""
