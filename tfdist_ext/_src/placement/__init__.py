"""Explains, plans and applies the placement of operations and variables on devices."""
