"""Do the model, the scope, the optimizer, the metrics and the data of a call belong to one strategy?"""

from __future__ import annotations

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import SourcedDataset
from tfdist_ext._src.step.keras.hooks import HookedStrategy, hooks_of


def named(strategy) -> str:
    """Returns what a message calls a strategy, which may be None."""
    if strategy is None:
        return "no strategy"
    replicas = strategy.num_replicas_in_sync
    return f"the `{type(strategy).__name__}` of {replicas} replica{'s' if replicas != 1 else ''}"


def _is_ours(strategy: tf.distribute.Strategy | None) -> bool:
    is_stock_tpu = isinstance(strategy, tf.distribute.TPUStrategy) and hooks_of(strategy) is None
    return isinstance(strategy, HookedStrategy) and not is_stock_tpu


def check_scope(model, doing: str) -> None:
    """Refuses to compile or run a model in the scope of a strategy that is not its own.

    Args:
        model: Keras model.
        doing: What is done with it, for the message.

    Raises:
        ValueError: Another strategy is in force, and one of the two is this package's.
    """
    current = tf.distribute.get_strategy() if tf.distribute.has_strategy() else None
    own = compat.strategy_of(model)
    if current is None or current is own or not any(map(_is_ours, (current, own))):
        return
    if own is None:
        raise ValueError(
            f"Model `{model.name}` was created outside the scope of {named(current)} in which you {doing} it, so "
            "it would not be distributed. Build and compile it inside `with strategy.scope():`."
        )
    raise ValueError(
        f"Model `{model.name}` belongs to {named(own)}, and you {doing} it in the scope of {named(current)}. Use "
        "the scope of its own strategy, or none: a model uses the strategy it was created under."
    )


def check_compiled(model) -> None:
    """Refuses an optimizer or a metric whose variables belong to another strategy than the model's.

    Raises:
        ValueError: One does; names it.
    """
    own = compat.strategy_of(model)
    if any(made_in is not own for made_in in compat.strategies_of_optimizer(model.optimizer)):
        raise ValueError(
            f"The optimizer `{model.optimizer.name}` was created outside the scope of the model's strategy, so its "
            "variables are not on the strategy's devices. Create it inside `with strategy.scope():`."
        )
    for metric in keras.tree.flatten(compat.metrics_given(model)):
        if isinstance(metric, keras.metrics.Metric) and any(
            made_in not in (own, None) for made_in in compat.strategies_of_variables(metric.variables)
        ):
            raise ValueError(
                f"The metric `{metric.name}` was created in the scope of another strategy than the model's, "
                f"{named(own)}: its variables are on other devices. Create it inside `with strategy.scope():`."
            )


def check_weights(model: keras.Model) -> None:
    """Raises `ValueError` for a trainable weight that was created outside the scope of the model's strategy."""
    for weight in model.trainable_weights:
        is_sharded = isinstance(compat.stored(weight), compat.ShardedVariable)
        if not is_sharded and None in compat.strategies_of_variables([weight]):
            raise ValueError(
                f"`{weight.path}` was created outside the scope of the model's strategy, so the optimizer cannot "
                "train it. Create layers and call `enable_lora` inside `with strategy.scope():`."
            )


def check_data(model, x=None, validation_data=None, class_weight=None) -> None:
    """Refuses a dataset that another strategy distributed, and weights of classes for one that is distributed.

    Args:
        model: Keras model.
        x: What `fit`, `evaluate` or `predict` was given.
        validation_data: Likewise, of `fit`.
        class_weight: Likewise, of `fit`.

    Raises:
        ValueError: One of the two.
    """
    own = compat.strategy_of(model)
    for data in (x, validation_data):
        if not isinstance(data, tf.distribute.DistributedDataset):
            continue
        made_by = (isinstance(data, SourcedDataset) and data.strategy) or compat.strategy_of_dataset(data)
        hooks = hooks_of(own)
        if made_by is None and hooks is not None and hooks.takes_data_of_no_strategy:
            continue
        if made_by is not own and any(map(_is_ours, (made_by, own))):
            raise ValueError(
                f"Model `{model.name}` belongs to {named(own)}, and its dataset was distributed by "
                f"{named(made_by)}. Pass `fit`, `evaluate` and `predict` the undistributed dataset, or one "
                "that the model's strategy distributed."
            )
    if class_weight is not None and isinstance(x, tf.distribute.DistributedDataset):
        raise ValueError(
            "Argument `class_weight` needs a dataset that is not distributed yet: give `fit` the tf.data.Dataset, "
            "or let it yield `(x, y, sample_weight)`."
        )
