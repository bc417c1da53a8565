"""Runs a function as every task of a cluster on Ray."""

from tfdist_ext._src.tools.launch.jobs.ray import run

__all__ = ["run"]
