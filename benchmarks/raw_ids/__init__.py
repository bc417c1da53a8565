"""Step time and memory of `DynamicEmbedding`."""
