"""Compares the final loss of asynchronous training with that of tuned synchronous training."""
