"""A directory for the PYTHONPATH of tasks; see `tfdist_ext._src.tools.launch.jobs.lone_training`."""
