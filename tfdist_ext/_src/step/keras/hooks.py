"""What does Keras ask of a strategy whose models it trains?

The replaced functions of Keras ask the strategy of the model, or the one in force, for its `KerasHooks`. Where there
are none they do what they did.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, ClassVar, Protocol

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Participant


class KerasHooks(Protocol):
    """How one strategy trains Keras models.

    Attributes:
        takes_data_of_no_strategy: Whether `fit` takes a distributed dataset that no strategy made.
        process_group: What processes that each run the program agree through; None where one does.
    """

    takes_data_of_no_strategy: bool

    @property
    def process_group(self) -> Any:
        """See above."""
        ...

    def train_function(self, model) -> Callable[[Any], Any]:
        """Returns what Keras calls with an iterator for the next steps of training; it returns their logs."""
        ...

    def test_function(self, model) -> Callable[[Any], Any]:
        """Likewise for `evaluate`."""
        ...

    def predict_function(self, model) -> Callable[[Any], Any]:
        """Returns what Keras calls with a list of batches; it returns the outputs of all their rows."""
        ...

    def build(self, model, iterator, data_batch) -> None:
        """Makes the variables of a model, its metrics and its optimizer.

        Args:
            model: Keras model.
            iterator: Keras' iterator over epochs, or None.
            data_batch: A batch, where there is no iterator.
        """
        ...

    def check_compiled(self, model) -> None:
        """Refuses or mends what the strategy cannot run, at the end of `compile`."""
        ...

    def participants(self, loop: loops.Loop) -> Iterable[Participant]:
        """Returns the strategy's participants in a loop that is about to start."""
        ...

    def timers(self, model: keras.Model) -> Iterable[Participant]:
        """Returns those of its participants that also report the epochs of a custom loop."""
        ...

    def is_outside_of_replicas(self) -> bool:
        """Whether this code, in the strategy's scope, runs once as on one device: no replica adds to it."""
        ...

    def apply(self, optimizer, gradients, variables, method: str) -> None:
        """Applies gradients of a whole batch where `is_outside_of_replicas` is true.

        Args:
            optimizer: Keras optimizer.
            gradients: One for each variable; None where there is none.
            variables: Keras variables, or None for the optimizer's own.
            method: The method of the optimizer that was called.
        """
        ...

    def apply_in_replica(self, replica: replica_state.ReplicaState, application: Application) -> None:
        """Applies the sum of all replicas' gradients at once, from a replica function that is not a Keras step."""
        ...

    def stream_of_replica(self, local_replica: int) -> int | tf.Tensor:
        """Returns the number of the random stream of a replica of this process; 0 is that of one device."""
        ...


class HookedStrategy:
    """Base of the strategies of this package.

    Attributes:
        keras_hooks: What Keras asks of it; None where it does what TensorFlow's strategy does.
        was_created: Whether this process has created any such strategy.
    """

    keras_hooks: KerasHooks | None = None
    was_created: ClassVar[bool] = False

    def tell_that_it_was_made(self, task: str, tasks: Mapping[str, int], **fields: Any) -> None:
        """Announces the strategy, as the event `strategy_made`.

        Args:
            task: Name of this process, for instance "worker:0".
            tasks: Number of the tasks of each job.
            **fields: What else is to know of it.
        """
        HookedStrategy.was_created = True
        events.emit("strategy_made", task=task, strategy=type(self).__name__, tasks=dict(tasks), **fields)


def hooks_of(strategy) -> KerasHooks | None:
    """Returns the hooks of a strategy; None for those of TensorFlow, and for None."""
    return strategy.keras_hooks if isinstance(strategy, HookedStrategy) else None


def has_collectives(strategy: tf.distribute.Strategy | None) -> bool:
    """Returns whether the replicas of one of this package's strategies can communicate at any point of a step."""
    return hooks_of(strategy) is not None and not isinstance(strategy, tf.distribute.ParameterServerStrategy)


def is_tpu(strategy: tf.distribute.Strategy | None) -> bool:
    """Returns whether a strategy runs this package's steps on a TPU."""
    return hooks_of(strategy) is not None and isinstance(strategy, tf.distribute.TPUStrategy)


def is_synchronous(strategy: tf.distribute.Strategy | None) -> bool:
    """Returns whether a strategy is one of this package's mirrored strategies."""
    return has_collectives(strategy) and not is_tpu(strategy)


def hooks_of_model(model) -> KerasHooks | None:
    """Returns the hooks of the strategy under whose scope a model was made, or None."""
    return hooks_of(compat.strategy_of(model))


def hooks_of_running_loop() -> KerasHooks | None:
    """Returns the hooks of the model that Keras works on, also on threads of the input; None if it has none."""
    loop = next(loops.running(), None)
    return None if loop is None else hooks_of(loop.strategy)


def hooks_outside_of_replicas() -> KerasHooks | None:
    """Returns the hooks of the strategy in whose scope, and outside of whose replicas, this code runs, or None."""
    if replica_state.current_replica() is not None:
        return None
    hooks = hooks_of(tf.distribute.get_strategy())
    return hooks if hooks is not None and hooks.is_outside_of_replicas() else None
