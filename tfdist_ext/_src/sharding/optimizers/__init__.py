"""Keras optimizers for large tables and asynchronous training. Importing one registers all of them with Keras."""

from tfdist_ext._src.sharding.optimizers import compensated, row_wise_adagrad  # noqa: F401
