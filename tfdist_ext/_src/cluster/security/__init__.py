"""Keeps other users and hosts away from TensorFlow's servers and their traffic."""
