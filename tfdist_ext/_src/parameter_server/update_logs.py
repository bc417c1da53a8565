"""How do the counts of an update policy get into Keras' logs?"""

from __future__ import annotations

import keras

from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy


class UpdateLogs(keras.callbacks.Callback):
    """Adds the update policy's counters to the epoch logs, for History, CSVLogger and TensorBoard.

    Keys: `applied_pushes`, `dropped_pushes`, `lost_pushes`, `dropped_rows`, `staleness_p50`, `staleness_p95`,
    `staleness_max` and `wait_seconds`: counts since the strategy began to train the model. Put it first in the list
    of callbacks.

    Example:
        >>> model.fit(dataset, callbacks=[UpdateLogs()])  # doctest: +SKIP
    """

    def on_epoch_end(self, epoch, logs=None):
        """See `keras.callbacks.Callback`."""
        strategy = self.model.distribute_strategy
        total = strategy.statistics.get("total") if isinstance(strategy, ParameterServerStrategy) else None
        if logs is None or total is None:
            return
        logs.update(
            applied_pushes=total["applied"],
            dropped_pushes=total["dropped"],
            lost_pushes=total["lost"],
            dropped_rows=total["rows_dropped"],
            staleness_p50=total["age_p50"] or 0,
            staleness_p95=total["age_p95"] or 0,
            staleness_max=total["age_max"] or 0,
            wait_seconds=total["waited_seconds"],
        )
