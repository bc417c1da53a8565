"""Tests of `EmbeddingCollection`."""
