"""CPU runtime settings, and the trials with which `tfdist-ext tune` chooses them."""
