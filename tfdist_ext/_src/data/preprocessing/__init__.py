"""Separates preprocessing from the order of a pipeline, so that it runs only on the examples that are used."""
