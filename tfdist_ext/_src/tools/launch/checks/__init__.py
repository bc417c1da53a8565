"""`tfdist-ext doctor` and `selftest`, which check an installation and a cluster."""
