"""One layer for the embedding tables of many features."""
