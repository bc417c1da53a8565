"""Operations on the global batch, and declarations for custom steps.

All of them also work without a strategy and under TensorFlow's own strategies, including `TPUStrategy`. See the guide
to custom steps.
"""

from tfdist_ext._src.step.batch.operations import gather, global_mean, global_sum, per_example, reduction

__all__ = ["gather", "global_mean", "global_sum", "per_example", "reduction"]
