"""Placement in a cluster."""
