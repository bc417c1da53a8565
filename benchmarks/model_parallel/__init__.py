"""Compares the memory and throughput of the methods for large models."""
