"""Expresses stateful `tf.random` operations and `tf.random.Generator` as stateless draws with the same numbers.

The kernel of a stateful operation is Philox with the global seed as its key, and with the operation's seed as the upper
half of its counter. Each call advances the lower half. A `tf.random.Generator` does the same with a variable.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import itertools
import secrets
from collections.abc import Callable, Iterator
from typing import Any, TypeAlias

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import cells, replica_state
from tfdist_ext._src.step.inputs import generated_seed
from tfdist_ext._src.step.keras.draws import compiling, counters
from tfdist_ext._src.step.keras.draws.slicing import Draw
from tfdist_ext._src.step.loop import loop as loops

_Operation = Callable[..., Any]
# Takes the result of a draw and the shape of one device's, advances the counter, and returns the operation's result.
Finish: TypeAlias = Callable[[tf.Tensor, tf.Tensor], tf.Tensor]

_STATELESS = {
    "multinomial": ("stateless_random_uniform_v2", tf.raw_ops.StatelessRandomUniformV2),
    "random_gamma": ("stateless_random_gamma_v3", tf.raw_ops.StatelessRandomGammaV3),
    "random_shuffle": ("stateless_shuffle", tf.raw_ops.StatelessShuffle),
    "random_standard_normal": ("stateless_random_normal_v2", tf.raw_ops.StatelessRandomNormalV2),
    "random_uniform": ("stateless_random_uniform_v2", tf.raw_ops.StatelessRandomUniformV2),
    "random_uniform_int": ("stateless_random_uniform_int_v2", tf.raw_ops.StatelessRandomUniformIntV2),
    "truncated_normal": ("stateless_truncated_normal_v2", tf.raw_ops.StatelessTruncatedNormalV2),
}
_DIRECT_ACCESS = ("binomial", "reset", "reset_from_key_counter", "reset_from_seed")
_COUNTERS_PER_NUMBER = 256


def is_reproducible(seed: int | None, is_compiled: bool) -> bool:
    """Returns whether the program determines the numbers of a stateful operation with this global seed."""
    is_generated = generated_seed.is_in_force() and seed == compat.global_seed()
    return seed is not None and not (is_compiled or is_generated)


@dataclasses.dataclass
class StepStreams:
    """What the local replicas share in one trace, or one eager run, of a step.

    Attributes:
        model: The model.
        method: The name of the step.
        static_size: The size of the global batch, if the input declares it.
        eager_seeds: The seeds that the operations of an eager step have taken from the process, in order.
    """

    model: keras.Model
    method: str
    static_size: int | None
    eager_seeds: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    _loop: loops.Loop | None = dataclasses.field(default_factory=loops.current)

    @property
    def is_traced_by_batch(self) -> bool:
        """Whether one device selects a trace by the shapes of each batch, and not by the spec of the dataset."""
        is_direct = self.method == "predict_step" or (
            self._loop is not None and "_on_batch" in self._loop.kind
        )
        return is_direct or compat.traces_static_batches(self.model)


class Streams:
    """The stateful draws of one replica in one step.

    Args:
        step: The step.
        data: The replica's batch.
        size: Returns the size of the global batch.
    """

    def __init__(self, step: StepStreams, data: Any, size: Callable[[], tf.Tensor]):
        self._step, self._size = step, size
        kinds = (tf.Tensor, tf.SparseTensor)
        self._leaves = [leaf for leaf in tf.nest.flatten(data) if isinstance(leaf, kinds) and leaf.shape.rank]
        self._num_components = len(tf.nest.flatten(data))
        self._graph = None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()
        self._num_operations, self._num_seeds = itertools.count(), itertools.count()
        self._has_own_seed = False
        self._generator: tf.random.Generator | None = None

    @contextlib.contextmanager
    def intercepting(self) -> Iterator[None]:
        """Encloses the step, whose draws must go through `resolve`."""
        with (
            compat.intercepting_operations([compat.OPERATION_SEEDS], self._seeds),
            compat.intercepting_operations([compat.GENERATOR_COUNTER], self._read_generator),
            compat.intercepting_operations(["skip"], self._skip),
            compat.intercepting_operations(_DIRECT_ACCESS, self._access),
            compat.generators_without_replicas(),
        ):
            yield

    @contextlib.contextmanager
    def on_whole_batch(self) -> Iterator[None]:
        """Encloses the step of a strategy's only replica."""

        def whole(name: str, operation: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
            draw, finish = self.resolve(Draw(name, operation, arguments))
            return draw() if finish is None else finish(draw(), draw.shape)

        with self.intercepting(), compat.intercepting_operations(compat.RANDOM_FUNCTIONS, whole):
            yield

    def resolve(self, draw: Draw) -> tuple[Draw, Finish | None]:
        """Returns the stateless form of a stateful draw. Other draws are returned with None."""
        generator, self._generator = self._generator, None
        if generator is not None:
            return draw, functools.partial(self._finish_generator, generator)
        if draw.name not in _STATELESS or not self._is_in_step() or _is_nested_on_worker():
            return draw, None
        # Each call of a function has its own kernels, which only TensorFlow can reproduce.
        if self._is_whole_in_function() and is_reproducible(draw.arguments.get("seed"), compiling.uses_xla()):
            return draw, None
        given = {name: value for name, value in draw.arguments.items() if name not in ("seed", "seed2")}
        key, upper, variable, place = self._kernel(draw)
        lower = 0 if variable is None else self._update(variable, None)[place]
        stateless, convert = _as_stateless(draw.name, given)
        given = stateless | {
            "key": tf.bitcast(tf.reshape(tf.cast(key, tf.int64), [1]), tf.uint64),
            "counter": tf.bitcast(
                tf.stack([tf.cast(lower, tf.int64), tf.constant(upper, tf.int64)]), tf.uint64
            ),
            "alg": tf.random.Algorithm.PHILOX.value,
        }

        def finish(result: tf.Tensor, shape: tf.Tensor) -> tf.Tensor:
            if variable is not None:
                used = _reserved(draw.name, tf.cast(shape, tf.int64))
                self._update(variable, tf.one_hot(place, variable.shape[0], dtype=tf.int64) * used)
            return convert(result)

        return Draw(*_STATELESS[draw.name], given), finish

    def _is_in_step(self) -> bool:
        """Returns whether an operation that is created now runs as a part of the step, and may use its state."""
        if self._graph is None or tf.executing_eagerly():
            return self._graph is None and tf.executing_eagerly()
        inner = cells.inner_graphs(self._graph)
        is_inside = bool(inner) or tf.compat.v1.get_default_graph() is self._graph
        # Without a capture, the trace of a nested function outlives that of the step.
        is_own = _capture() is not None or all(map(compat.is_control_flow, inner))
        return is_inside and is_own and not compat.is_tracing_for_elements()

    def _is_whole_in_function(self) -> bool:
        replica, inner = replica_state.current_replica(), cells.inner_graphs(self._graph)
        return replica is not None and replica.has_whole_batch and not all(map(compat.is_control_flow, inner))

    # Stateful operations.

    def _seeds(self, _: str, original: _Operation, arguments: dict[str, Any]) -> Any:
        """Numbers the operations of the step as if its replica were the only one."""
        self._has_own_seed = arguments["op_seed"] is not None
        if self._has_own_seed:
            return original(**arguments)
        if self._graph is None and tf.executing_eagerly():
            if (number := next(self._num_seeds)) == len(self._step.eager_seeds):
                self._step.eager_seeds.append(original(**arguments))
            return self._step.eager_seeds[number]
        is_outermost = not tf.executing_eagerly() and tf.compat.v1.get_default_graph() is self._graph
        with self._own_graph.as_default() if is_outermost else contextlib.nullcontext():
            return original(**arguments)

    @functools.cached_property
    def _own_graph(self) -> tf.Graph:
        graph = tf.Graph()
        graph.seed = tf.compat.v1.get_default_graph().seed
        return graph

    def _kernel(self, draw: Draw) -> tuple[Any, int, keras.Variable | None, Any]:
        """Returns the key, the upper half of the counter, and the variable and position of the lower half."""
        seed, seed2, number = (
            draw.arguments.get("seed"),
            draw.arguments.get("seed2"),
            next(self._num_operations),
        )
        if not is_reproducible(seed, compiling.uses_xla()):
            return self._fresh_key, number, self._variable(f"{self._prefix}/{number}/free", [0]), 0
        if self._graph is not None:
            name = f"{self._prefix}/{number}/{counters.COUNTER}"
            return (
                seed,
                seed2 or 0,
                self._variable(name, [0] * (self._num_dimensions + 1)),
                self._trace_number,
            )
        if not self._has_own_seed:  # Each eager call has a new kernel.
            return seed, seed2 or 0, None, 0
        name = f"{draw.name}/{draw.arguments.get('dtype')}/{seed}/{seed2}/{counters.COUNTER}"
        return seed, seed2 or 0, self._variable(name, [0]), 0

    @functools.cached_property
    def _prefix(self) -> str:
        """Identifies the inputs whose traces one device relaxes into each other."""
        kinds = ",".join(
            [str(self._num_components), *(f"{x.dtype.name}[{x.shape.rank}]" for x in self._leaves)]
        )
        return f"{self._step.method}/{'batch' if self._step.is_traced_by_batch else 'dataset'}/{kinds}"

    @property
    def _num_dimensions(self) -> int:
        return 1 + sum(leaf.shape.rank - 1 for leaf in self._leaves)

    @functools.cached_property
    def _fresh_key(self) -> tf.Tensor:
        """A key for numbers that one device does not reproduce, which is new in each step."""
        first = secrets.randbits(62)
        if (seed := compat.global_seed()) is not None:
            first = generated_seed.derived(seed, generated_seed.of_call(), self._prefix) << 31
        with self._outermost():
            return self._update(
                self._variable(f"{self._prefix}/{counters.KEY}", [first]), tf.ones([1], tf.int64)
            )[0]

    @functools.cached_property
    def _trace_number(self) -> tf.Tensor:
        """Which trace one device runs for this batch. Each has kernels of its own.

        The first trace has the first shapes. A batch that fits no trace gets one in which the dimensions that have
        varied so far are unknown. The variable holds the first shapes, and for each dimension the first such trace.
        """
        count = self._num_dimensions
        variable = self._variable(f"{self._prefix}/shapes", [-2] * count + [0] * count)
        with self._outermost():
            if self._step.is_traced_by_batch:
                shapes = [tf.cast(tf.shape(leaf)[1:], tf.int64) for leaf in self._leaves]
                sizes = tf.concat([[tf.cast(self._size(), tf.int64)], *shapes], 0)
            else:
                static = [self._step.static_size, *(size for leaf in self._leaves for size in leaf.shape[1:])]
                sizes = tf.constant([size or -1 for size in static], tf.int64)
            before = self._update(variable, None)
            first, traces = tf.where(before[:count] == -2, sizes, before[:count]), before[count:]
            differs = (first != sizes) & (first != -1)
            traces = tf.where(differs & (traces == 0), tf.reduce_max(traces) + 1, traces)
            self._update(variable, tf.concat([first, traces], 0) - before)
            return tf.reduce_max(traces * tf.cast(differs, tf.int64))

    @contextlib.contextmanager
    def _outermost(self) -> Iterator[None]:
        if self._graph is None or tf.compat.v1.get_default_graph() is self._graph:
            yield
        else:
            with self._graph.as_default(), tf.control_dependencies(None):
                yield

    def _variable(self, name: str, initial: list[int]) -> keras.Variable:
        return counters.of_model(self._step.model).variable(self._step.model, name, initial)

    @staticmethod
    def _update(variable: Any, change: tf.Tensor | None) -> tf.Tensor:
        """Returns the value of a variable, and then adds to it."""
        if (capture := _capture()) is not None:
            return capture.advance(variable, change)
        value = tf.identity(tf.convert_to_tensor(compat.stored(variable)))
        if change is not None:
            compat.stored(variable).assign(value + change)
        return value

    # Generators. Their variables are captured like those of Keras, and assigned once after the step.

    def _is_captured(self) -> bool:
        return _capture() is not None and self._is_in_step()

    def _skip(self, _: str, original: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
        if not self._is_captured():
            return original(**arguments)
        state = arguments["self"].state
        used = tf.cast(arguments["delta"], tf.int64) * _COUNTERS_PER_NUMBER
        before = self._update(state, tf.one_hot(0, state.shape[0], dtype=tf.int64) * used)
        return tf.pad(before, [[0, 3 - state.shape[0]]])

    def _read_generator(self, _: str, original: _Operation, arguments: dict[str, Any]) -> Any:
        if not self._is_captured():
            return original(**arguments)
        self._generator = arguments["self"]
        return original(**arguments | {"shape": [0]})

    @staticmethod
    def _finish_generator(generator: tf.random.Generator, result: tf.Tensor, shape: tf.Tensor) -> tf.Tensor:
        generator.skip(tf.reduce_prod(tf.cast(shape, tf.int64)))
        return result

    def _access(self, name: str, original: _Operation, arguments: dict[str, Any]) -> Any:
        """Runs a method that uses the generator's variable itself."""
        if not self._is_captured():
            return original(**arguments)
        state = arguments["self"].state
        before = self._update(state, None)
        # The binomial kernel changes the variable's buffer in place, even if other tensors share it.
        state.assign(tf.raw_ops.DeepCopy(x=before) if name == "binomial" else before)
        self._update(state, -before)
        result = original(**arguments)
        self._update(state, state.read_value())
        return result


def _capture() -> Any:
    replica = replica_state.current_replica()
    return None if replica is None else replica.capture


def _is_nested_on_worker() -> bool:
    """Returns whether this is a loop, a branch or a function inside a push, where no counter can be assigned."""
    replica = replica_state.current_replica()
    return replica is not None and replica.pulled is not None and not replica.pulled.reads_here


def _as_stateless(
    name: str, given: dict[str, Any]
) -> tuple[dict[str, Any], Callable[[tf.Tensor], tf.Tensor]]:
    """Returns the arguments of a sampler's stateless form, and what turns its result into that of the sampler."""
    if name == "random_gamma":
        shape = tf.concat([tf.cast(given["shape"], tf.int32), tf.shape(given["alpha"])], 0)
        return given | {"shape": shape}, lambda result: result
    if name != "multinomial":
        return given, lambda result: result
    logits = tf.stop_gradient(tf.cast(given["logits"], tf.float64))
    logits = tf.where(tf.math.is_finite(logits), logits, logits.dtype.min)
    totals = tf.cumsum(tf.exp(logits - tf.reduce_max(logits, 1, keepdims=True)), 1)
    dtype = given.get("output_dtype") or tf.int64
    return (
        {"shape": tf.stack([tf.shape(logits)[0], given["num_samples"]]), "dtype": tf.float64},
        lambda uniform: tf.searchsorted(totals, uniform * totals[:, -1:], "right", dtype),
    )


def _reserved(name: str, shape: tf.Tensor) -> tf.Tensor:
    """Returns how far a call advances the counter of a kernel."""
    if name == "random_shuffle":
        return (tf.concat([shape, [1]], 0)[0] + 2) // 4
    count = shape[0] * ((shape[1] + 3) // 4 * 8) if name == "multinomial" else tf.reduce_prod(shape)
    return count * _COUNTERS_PER_NUMBER
