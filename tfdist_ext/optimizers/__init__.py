"""Keras optimizers for large embedding tables."""

from tfdist_ext.optimizers.row_wise_adagrad import RowWiseAdagrad

__all__ = ["RowWiseAdagrad"]
