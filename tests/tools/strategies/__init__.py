"""Tests of the choice of a strategy."""
