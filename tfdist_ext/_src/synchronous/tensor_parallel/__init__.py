"""Tensors and variables that are split over the workers of one model copy."""
