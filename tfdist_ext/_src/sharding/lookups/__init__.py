"""Looks up many tables as one stack, wherever their rows are."""
