"""Checks a step on a few real examples before it first runs: split as planned, it must compute what it does whole."""
