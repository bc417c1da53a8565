"""Input sharding, tools to inspect it, a Parquet reader, and a small sample dataset."""
