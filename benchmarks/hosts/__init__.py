"""Benchmarks on several hosts with limited links."""
