"""Which replica computes which rows of a global batch? Pure arithmetic, no TensorFlow."""

from __future__ import annotations


def rows_per_replica(num_rows: int, num_replicas: int) -> list[int]:
    """Splits the rows of one global batch over the replicas, as evenly as whole rows allow.

    The first `num_rows % num_replicas` replicas get one row more. Slot k's rows follow replica k-1's, so that
    putting the replicas' rows one after another restores the order of the batch.

    Args:
        num_rows: Rows of the global batch, >= 0.
        num_replicas: Number of replicas over all workers, >= 1.

    Returns:
        `num_replicas` row counts that sum to `num_rows`.

    Raises:
        ValueError: A negative count of rows, or no replica.

    Example:
        >>> rows_per_replica(5, 4)
        [2, 1, 1, 1]
    """
    if num_rows < 0 or num_replicas < 1:
        raise ValueError(
            "Arguments must be `num_rows` >= 0 and `num_replicas` >= 1; "
            f"received num_rows={num_rows}, num_replicas={num_replicas}."
        )
    quotient, remainder = divmod(num_rows, num_replicas)
    return [quotient + (replica_id < remainder) for replica_id in range(num_replicas)]
