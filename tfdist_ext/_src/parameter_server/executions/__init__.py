"""Runs the updates of `steps_per_execution > 1` on workers and servers, without the chief."""
