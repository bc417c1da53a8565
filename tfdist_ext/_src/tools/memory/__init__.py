"""Estimates the memory that workers need, without allocating a model."""
