"""Distributes a Keras script that was written for one process."""
