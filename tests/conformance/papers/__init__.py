"""Custom Keras programs of the kinds found in papers, written for one device and compared with that run."""
