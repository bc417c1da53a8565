"""What a step needs to know about its input: kinds, batches, fingerprints and seeds."""
