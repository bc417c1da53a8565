"""`tfdist-ext demo`."""
