"""A directory for the PYTHONPATH of tasks; see `tfdist_ext.launch.lone_training`."""
