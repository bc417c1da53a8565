"""Finds the cluster, and the strategy that suits it, in the environment."""
