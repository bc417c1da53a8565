"""The public TPU strategy."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras import patches
from tfdist_ext._src.step.keras.hooks import HookedStrategy
from tfdist_ext._src.synchronous.tpu import custom_loops, failures, keras_loop


class TPUStrategy(HookedStrategy, tf.distribute.TPUStrategy):
    """Synchronous training on the cores of a TPU.

    `fit`, `evaluate` and `predict` give the results of one core, for any number of cores and any batch size. With
    `match_single_device=False`, this is `tf.distribute.TPUStrategy`, whose results can differ from one core. Custom
    loops, which call `run`, follow TensorFlow's rules for losses. By default, a loss that breaks them raises an error.

    It is tested on an emulator, and has never run on a TPU. Check yours with `tfdist-ext selftest`.

    Args:
        tpu_cluster_resolver: The resolver of a TPU system that has been initialized.
        experimental_device_assignment: See `tf.distribute.TPUStrategy`.
        experimental_spmd_xla_partitioning: See `tf.distribute.TPUStrategy`.
        match_single_device: Whether Keras' loops run this package's step instead of TensorFlow's. Pass `False` on a
            pod.

    Raises:
        ValueError: The TPU has several hosts, or replicas span several cores, and `match_single_device` is true.

    Example:
        >>> resolver = tf.distribute.cluster_resolver.TPUClusterResolver.connect("local")  # doctest: +SKIP
        >>> strategy = TPUStrategy(resolver)  # doctest: +SKIP
    """

    def __init__(
        self,
        tpu_cluster_resolver: tf.distribute.cluster_resolver.TPUClusterResolver | None = None,
        experimental_device_assignment: tf.tpu.experimental.DeviceAssignment | None = None,
        experimental_spmd_xla_partitioning: bool = False,
        *,
        match_single_device: bool = True,
    ):
        options = {
            "experimental_device_assignment": experimental_device_assignment,
            "experimental_spmd_xla_partitioning": experimental_spmd_xla_partitioning,
        }
        super().__init__(tpu_cluster_resolver, **{name: value for name, value in options.items() if value})
        compat.give_tpu_variables_conversions(self.extended)
        self._match_single_device = match_single_device
        if match_single_device:
            failures.check_layout(self)
            _use_exact_step(self)
            self.tell_that_it_was_made("worker:0", {"worker": 1}, num_replicas=self.num_replicas_in_sync)

    @property
    def match_single_device(self) -> bool:
        """Whether Keras' loops give the results of one core."""
        return self._match_single_device

    def run(
        self,
        fn: Callable[..., Any],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        options: tf.distribute.RunOptions | None = None,
    ) -> Any:
        """Runs a function on each core; see `tf.distribute.TPUStrategy.run`."""
        if self.match_single_device and self.num_replicas_in_sync > 1:
            with custom_loops.watching(fn, (args, kwargs)):
                return super().run(fn, args, kwargs, options)
        return super().run(fn, args, kwargs, options)


def adopt(strategy: tf.distribute.Strategy, extended: tf.distribute.StrategyExtended) -> None:
    """Turns one of TensorFlow's TPU strategies into a `TPUStrategy`, while its constructor is running."""
    kind = type(strategy)
    # A subclass keeps its methods.
    is_subclass = kind not in (tf.distribute.TPUStrategy, tf.distribute.experimental.TPUStrategy)
    strategy.__class__ = type(kind.__name__, (kind, TPUStrategy), {}) if is_subclass else TPUStrategy
    vars(strategy)["_match_single_device"] = True
    compat.give_tpu_variables_conversions(extended)
    _use_exact_step(strategy)


def _use_exact_step(strategy: TPUStrategy) -> None:
    patches.install()
    # The step is tested with this bridge, which TensorFlow does not use by default.
    tf.config.experimental.enable_mlir_bridge()
    strategy.keras_hooks = keras_loop.TPUHooks(strategy)
