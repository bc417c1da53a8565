"""Keras optimizers for large embedding tables and for asynchronous training."""

from tfdist_ext._src.sharding.optimizers.compensated import CompensatedAdam, CompensatedSGD
from tfdist_ext._src.sharding.optimizers.row_wise_adagrad import RowWiseAdagrad

__all__ = ["CompensatedAdam", "CompensatedSGD", "RowWiseAdagrad"]
