"""Estimates of memory use."""
