"""Starts TensorFlow's servers, and lets a chief query and stop them."""
