"""Temporary."""

from tfdist_ext.keras_seams.hooks import hooks_of_running_loop as innermost

__all__ = ["innermost"]
