"""Runs a function of a notebook on local processes; see `launcher.notebook_launcher`."""
