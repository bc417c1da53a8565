"""Errors, events, contracts and small utilities that all layers use."""
