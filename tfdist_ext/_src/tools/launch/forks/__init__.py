"""Starts the tasks of `tfdist-ext train` as forks of a process that has imported TensorFlow."""
