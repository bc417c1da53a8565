"""Starts a changed model from a checkpoint."""
