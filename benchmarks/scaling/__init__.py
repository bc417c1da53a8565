"""Throughput of two workers against one, with one core and a fixed batch size per worker."""
