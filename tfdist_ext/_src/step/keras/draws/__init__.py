"""Gives each part of a batch the random numbers that one device would draw for its examples."""
