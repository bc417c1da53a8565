"""Runs the tasks of `tfdist-ext run` and `train` on other hosts, through one SSH connection and one agent per host."""
