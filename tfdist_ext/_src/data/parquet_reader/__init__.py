"""Reads Parquet files by position, so that any worker can read any part of any batch.

`dataset` yields positions and maps them to tensors. `plan` defines the row at each position, `service` answers the
calls of graphs, and `stream` decodes the rows. Only `dataset`, `plan` and `service` can be imported without pyarrow.
"""
