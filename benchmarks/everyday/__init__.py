"""Times the calls of a small script under `tfdist-ext train`, beside plain Keras and DDP."""
