"""Sharded variables and sparse updates, shared by the synchronous and parameter server strategies."""
