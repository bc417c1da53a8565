"""Chooses a strategy for the environment, and scales settings to it."""
