"""A second copy of the checkpoints, on another host, for workers that share no directory."""
