"""Which functions does a strategy leave to run on all replicas by themselves?"""

from __future__ import annotations

import abc

import keras


class DistributedStep(abc.ABC):
    """A function for `strategy.run` that computes on every replica, sums, and applies once."""

    model: keras.Model

    @abc.abstractmethod
    def run_distributed(self, strategy, args):
        """Runs on every local replica.

        Args:
            strategy: The strategy.
            args: Tuple of the batch.

        Returns:
            What Keras is to get, the same on every worker.
        """
