"""What is the full state of a training job, and is all of it captured?

`tf.train.Checkpoint(model=model)` leaves out metrics, the states of Keras' seed generators, and everything that is not
a variable. `TrainingState` finds the rest, and says what it could not capture.
"""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import Stateful, batch_spec_of, savable
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.format.manifest import Piece
from tfdist_ext._src.checkpoint.format.saved_position import REPLAY
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.state import (
    code_variables,
    log_files,
    model_settings,
    random_streams,
    saved_optimizers,
)
from tfdist_ext._src.checkpoint.state.callback_states import Baselines, CallbackStates
from tfdist_ext._src.checkpoint.state.epoch_reading import track_from_now
from tfdist_ext._src.checkpoint.state.fit_calls import FitCalls
from tfdist_ext._src.checkpoint.state.fit_input import FitInput, pipeline_of
from tfdist_ext._src.checkpoint.state.input_piece import input_piece
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.checkpoint.state.pass_order import reshuffling_stages
from tfdist_ext._src.checkpoint.state.state_variables import StateVariables
from tfdist_ext._src.checkpoint.tensors import object_graph
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList
from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext._src.step.keras.draws import counters


class TrainingState:
    """All state that is required to resume training exactly.

    Runs on: every worker (only the chief with parameter servers), after the model is created.

    Args:
        model: Keras model; its optimizer, metrics, seed generators and layers' variables are found. None for a loop
            without one.
        dataset: What training reads: a `tf.data.Dataset` or a distributed dataset. Use `state.dataset` in its place.
            Without one, the checkpoint callback tracks whatever `fit` reads: arrays, a dataset, a `PyDataset` or a
            generator.
        input_position: How to restore the input position: "replay" skips the consumed batches and requires a
            reproducible order; "iterator" saves the `tf.data` iterator and its buffers, if the pipeline supports it.
        optimizer: Optimizer of a loop without `model.compile`.
        strategy: The strategy; default: the model's, else the one in scope.
        allow_missing: Names or patterns (`"callbacks/*"`) of pieces that need not be captured, and of variables that
            need not be in the checkpoint or in the program. "earlier_fits" lets the final states of finished `fit`
            calls expire like other checkpoints, so that code between skipped calls sees arbitrary weights.
        **objects: More state by name: trackable objects (variables, modules, `tf.random.Generator`), Keras metrics and
            what else has `variables`, or objects with `state_dict()` and `load_state_dict(state)` of plain data and
            arrays, which each worker saves for itself.

    Attributes:
        dataset: Iterate over it in a custom loop, or pass it to `fit`; the first pass after a restore begins with the
            next unread batch.
        step: Updates applied.
        epoch: The current epoch. Set it yourself in a custom loop.
        batch: Steps completed in the current epoch.
        fit: Number of the `fit` that runs, from 1; 0 in a custom loop.

    Example:
        >>> import keras
        >>> model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        >>> model.compile("adam", "mse")
        >>> state = TrainingState(model)
        >>> [piece.name for piece in state.pieces() if not piece.captured]
        ['input']
    """

    def __init__(
        self,
        model: keras.Model | None = None,
        dataset=None,
        *,
        input_position: str = REPLAY,
        optimizer=None,
        strategy: tf.distribute.Strategy | None = None,
        allow_missing: Sequence[str] = (),
        **objects: Any,
    ):
        self.model = model
        self.optimizer = optimizer
        self.strategy = (
            strategy or getattr(model, "distribute_strategy", None) or tf.distribute.get_strategy()
        )
        self.allow_missing = (allow_missing,) if isinstance(allow_missing, str) else tuple(allow_missing)
        # A program that does without the input position keeps its pipeline as it is.
        self._input_strategy = None if object_graph.matches("input", self.allow_missing) else self.strategy
        self.position = (
            None
            if dataset is None
            else InputPosition(dataset, input_position, lambda: self.epoch, self._input_strategy)
        )
        self.dataset = None if self.position is None else self.position.dataset
        self.step = self.epoch = self.batch = self.fit = 0
        self.fit_input: FitInput | None = None
        self.calls = FitCalls()
        self.ends_fit = False
        self.call: dict[str, Any] | None = None  # See `SavedState.call`.
        self.start: dict[str, Any] | None = None  # See `edits.Edits`.
        self.settings: model_settings.Settings | None = None  # As they were when training started.
        self.stopped_within: dict[str, Any] | None = None
        self.callbacks: CallbackStates | None = None
        self.callback_baselines: Baselines = {}
        self._held = StateVariables(model, optimizer)
        self._stateful: dict[str, Any] = {}
        for name, value in objects.items():
            self._add(name, value)
        self.in_code = self._held.in_code
        self._built_for: FitInput | None = None

    def _add(self, name: str, value: Any) -> None:
        if name in ("model", "optimizer", "metrics", "more", "random", "in_objects", code_variables.CHILD):
            raise ValueError(
                f"Argument `{name}` conflicts with an existing name in the training state. Use a different name."
            )
        if isinstance(value, Stateful):
            self._stateful[name] = value
        elif isinstance(value, compat.Trackable):
            self._held.trackables[name] = value
        elif _owns_variables(value):
            # Keras metrics are not trackable.
            self._held.owners[name] = value
        else:
            raise TypeError(
                f"Argument `{name}` must be a trackable object (tf.Variable, tf.Module, Keras layer, "
                "tf.random.Generator), a Keras metric, or have `state_dict` and `load_state_dict`; received "
                f"{type(value).__name__}."
            )

    def follow_fit(self) -> InputPosition:
        """Returns the position of the `fit` that is starting. Without a dataset, each call has its own."""
        fit = compat.RunningFit.current()
        assert fit is not None
        self.in_code.watch()
        if self.position is None or self.dataset is None:
            self.position = InputPosition(
                pipeline_of(fit.epochs), REPLAY, lambda: self.epoch, self._input_strategy
            )
            track_from_now(fit.epochs, self.position)
        is_needed = self.dataset is None or reshuffling_stages(fit.validation_data)
        self.fit_input = FitInput(fit, self.position) if is_needed else None
        return self.position

    @property
    def has_input_of_fit(self) -> bool:
        """Whether the state was given no dataset, and has the training data of a `fit` instead."""
        return self.dataset is None and self.fit_input is not None

    def forget_fit(self) -> None:
        """Releases the input and the callbacks of the last `fit` of a state that has no dataset."""
        self.position = self.fit_input = self._built_for = self.callbacks = None

    @property
    def participants(self) -> participants.Participants:
        """The processes that save together."""
        return participants.of_strategy(self.strategy)

    # --- variables -------------------------------------------------------------------------------------------------
    def variables(self) -> VariableList:
        """Returns all current variables.

        Raises:
            ValueError: The model or an optimizer is not built yet.
        """
        self.build()
        return self._held.current()

    def build(self) -> None:
        """Builds variables that do not exist yet, such as those of metrics, from the types of the dataset's batches.

        Raises:
            ValueError: The model is not built, and its input signature is unknown.
        """
        self._build_model()
        for optimizer in self._held.optimizers():
            if not optimizer.built:
                with self.strategy.scope():
                    optimizer.build(self._held.to_train())

    def build_as_saved(self, prefix: str, python: dict[str, Any]) -> None:
        """Builds optimizers for the variables that they trained in a checkpoint, given its files and Python state."""
        saved = SavedState.parse({"step": 0, "fit": 0} | python)
        # With the model, Keras builds its optimizer for all variables, of which a custom step may apply only some.
        optimizer = getattr(self.model, "optimizer", None)
        is_custom = optimizer is not None and not saved_optimizers.has_stock_step(self.model)
        with compat.replaced(optimizer, built=True) if is_custom else contextlib.nullcontext():
            self._build_model()
        if self.fit_input is not None and self.has_input_of_fit and not compat.is_built(self.model):
            compat.build_by_training(self.model, batch_spec_of(self.fit_input.position.pipeline))
            self._built_for = None
        self.in_code.choose(saved.in_code)
        optimizers = self._held.optimizers_by_path()
        # With `allow_missing`, the model may have changed, and `build` then covers all its trainable variables.
        flexible = self._held.optimizers() if self.allow_missing else []
        for optimizer, trained in saved_optimizers.to_build(
            self.model, optimizers, flexible, self._held.current, prefix, saved
        ):
            with self.strategy.scope():
                optimizer.build(trained)
        self.in_code.choose(saved.in_code)
        if len(self.in_code.saved) < len(saved.in_code) and self.fit_input is not None:
            compat.build_by_training(self.model, batch_spec_of(self.fit_input.position.pipeline))
            self.in_code.choose(saved.in_code)

    def trained_keys(self) -> list[str]:
        """Returns the checkpoint keys of the trainable variables."""
        return (self._held.latest or self.variables()).keys_of(self._held.trainable())

    def variable_objects(self) -> dict[str, Any]:
        """Returns the objects other than the model that hold variables, by name."""
        return self._held.objects()

    def given_objects(self) -> list[Any]:
        """Returns all objects other than the model that are saved."""
        return [*self._held.objects().values(), *self._stateful.values()]

    def _build_model(self) -> None:
        model = self.model
        if model is None or compat.is_built(model) or (self._built_for and self._built_for is self.fit_input):
            return
        self._built_for = self.fit_input if self.has_input_of_fit else None
        dataset = None if self.position is None else self.position.pipeline
        specs = batch_spec_of(dataset)
        try:
            with self.strategy.scope(), warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".*unbuilt state")
                compat.build_from_batch(model, keras.tree.map_structure(_symbol, specs))
        except (RuntimeError, ValueError, TypeError, AttributeError) as error:
            # A model that a custom loop calls, or one whose train_step knows its parts, needs no more than these.
            # Within `fit`, the step has built all that it uses.
            if not self.has_input_of_fit and not all(layer.built for layer in [model, *model.layers]):
                raise ValueError(
                    f"Model `{model.name}` is not built, so it has no variables to save or restore. Build it "
                    "(`model.build(input_shape)`), or pass `dataset=` so that it can be built from its batches."
                ) from error

    # --- Python state ----------------------------------------------------------------------------------------------
    def python_state(self) -> dict[str, Any]:
        """Returns this worker's state other than variables, as plain data."""
        ledger = savable(self.strategy).saved_ledger
        self.settings = self.settings or self.current_settings()
        return {
            "step": self.step,
            "epoch": self.epoch,
            "batch": self._batch_now(),
            "within": self._is_within(),
            "fit": self.fit,
            "finished_fits": self.calls.to_plain(),
            "ends_fit": self.ends_fit,
            "call": self.call,
            "start": self.start,
            "settings": self.settings.stored,
            "stopped_within": self.stopped_within,
            "log_files": None
            if self.callbacks is None
            else log_files.positions(self.callbacks.given, self.callbacks.locate),
            "batches_of_pass": self._batches_of_pass(),
            "stopped": bool(getattr(self.model, "stop_training", False)),
            "input": None if self.position is None else self.position.state().to_plain(),
            "fit_input": None if self.fit_input is None else self.fit_input.state(),
            "random": random_streams.state_of_process() | {"steps": counters.of_model(self.model).state()},
            "callbacks": None if self.callbacks is None else self.callbacks.state(),
            "uncaptured": {}
            if self.callbacks is None
            else {piece.name: piece.reason for piece in self.callbacks.uncaptured},
            "objects": self.objects_state(),
            "optimizers": self._held.keys_of_optimizers(self._held.latest or self.variables()),
            "in_code": list(self.in_code.saved),
            "platform": self.platform,
            "books": None if ledger is None else ledger.state_dict(),
        }

    @property
    def platform(self) -> str:
        """What can change the description of an unchanged program, such as the number of replicas."""
        return model_settings.platform(self.strategy)

    def current_settings(self) -> model_settings.Settings:
        """Describes what a checkpoint cannot restore, such as activations and the loss."""
        dataset = None if self.position is None else self.position.pipeline
        return model_settings.of_model(self.model, self.optimizer, dataset)

    def objects_state(self) -> dict[str, Any]:
        """Returns the state of the objects that have a `state_dict`, by name."""
        return {name: value.state_dict() for name, value in self._stateful.items()}

    def load_objects_state(self, state: dict[str, Any]) -> None:
        """Restores the result of `objects_state`."""
        for name in set(state) & set(self._stateful):
            self._stateful[name].load_state_dict(state[name])

    def _batch_now(self) -> int:
        if self.position is None or self.position.reading is not None:
            return self.batch
        if self.position.is_to_resume_within:
            return self.batch
        return self.position.num_batches if self.position.continues_pass else 0

    def _batches_of_pass(self) -> int | None:
        reading = None if self.position is None else self.position.reading
        return None if reading is None else reading.counted_batches

    def _is_within(self) -> bool:
        """Whether training goes on within the pass that is being read, rather than with the next one."""
        if self.position is None:
            return False
        reading = self.position.reading
        if reading is None or not reading.has_begun:
            return self.position.continues_pass
        return self.batch > 0 or reading.continues

    def load_python_state(self, state: dict[str, Any], steps_aside: int = 0) -> list[str]:
        """Restores the result of `python_state`, except input and callbacks, which are restored later.

        Args:
            state: Of this worker, or of the chief where this worker has none.
            steps_aside: 0 for this worker's own.

        Returns:
            A message for each part that could not be restored.
        """
        saved = SavedState.parse(state)
        self.step, self.epoch, self.batch = saved.step, saved.epoch, saved.batch
        notes = random_streams.restore_process(saved.random, steps_aside)
        counters.of_model(self.model).load(saved.random.get("steps", {}))
        for name in sorted(set(saved.objects) ^ set(self._stateful)):
            side = "the checkpoint" if name in saved.objects else "the program"
            if not object_graph.matches(name, self.allow_missing):
                raise errors.CheckpointMismatchError(
                    f"Object `{name}` is only in {side}. Pass the same objects to TrainingState as when it was saved, "
                    f"or allow_missing=[{name!r}]."
                )
            notes.append(f"object `{name}` is only in {side}")
        self.load_objects_state(saved.objects)
        ledger = savable(self.strategy).saved_ledger
        if ledger is not None and saved.books is not None:
            ledger.load_state_dict(saved.books)
        return notes

    # --- completeness ------------------------------------------------------------------------------------------------
    def pieces(self) -> list[Piece]:
        """Lists each piece of state and, if it cannot be captured, the reason; see `require_complete`."""
        variables = self.variables()
        pieces = [
            Piece(name="variables", captured=True, reason=f"{len(variables.ids)} variables"),
            Piece(name="random/python", captured=True, reason="random.getstate()"),
            Piece(name="random/numpy", captured=True, reason="numpy.random.get_state()"),
        ]
        pieces += [
            Piece(name=name, captured=True, reason="its variables")
            for name in sorted([*self._held.trackables, *self._held.owners])
        ]
        pieces += self.objects_pieces() + self.lasting_pieces()
        return pieces + ([] if self.callbacks is None else self.callbacks.pieces())

    def lasting_pieces(self) -> list[Piece]:
        """Returns the pieces of the input, the traced step and the strategy."""
        pieces = [input_piece(self.position)]
        operations = random_streams.stateful_operations(getattr(self.model, "train_function", None))
        pieces += [
            Piece(
                name=f"random/operations/{name}",
                captured=False,
                reason="a tf.random operation keeps its state inside the runtime; use keras.random with a "
                "keras.random.SeedGenerator, tf.random.Generator or tf.random.stateless_*",
            )
            for name in operations
        ]
        for name, reason in savable(self.strategy).not_saved.items():
            pieces.append(Piece(name=name, captured=False, reason=reason))
        return pieces

    def require_complete(self) -> list[Piece]:
        """Returns `pieces()` if all are captured or allowed not to be.

        Raises:
            CheckpointIncompleteError: Required state cannot be captured; the message lists it.
        """
        return self.require(self.pieces())

    def missing(self, pieces: list[Piece]) -> list[Piece]:
        """Returns the pieces that are neither captured nor allowed to be missing."""
        return [
            piece
            for piece in pieces
            if not piece.captured and not object_graph.matches(piece.name, self.allow_missing)
        ]

    def require(self, pieces: list[Piece]) -> list[Piece]:
        """Like `require_complete`, for some of the pieces."""
        if missing := self.missing(pieces):
            lines = "\n  ".join(f"{piece.name}: {piece.reason}" for piece in missing)
            names = ", ".join(repr(piece.name) for piece in missing)
            raise errors.CheckpointIncompleteError(
                f"A checkpoint of this training would be incomplete, so resuming would not be exact:\n  {lines}\n"
                f"Fix these, or pass allow_missing=[{names}] to TrainingState to continue without them."
            )
        return pieces

    def objects_pieces(self) -> list[Piece]:
        """Says of the objects with a `state_dict` whether it can be written as it is now."""
        pieces = []
        for name in sorted(self._stateful):
            try:
                plain_data.dumps(self._stateful[name].state_dict(), name)
                pieces.append(Piece(name=name, captured=True, reason="its state_dict()"))
            except TypeError as error:
                pieces.append(Piece(name=name, captured=False, reason=f"in its state_dict(), {error}"))
        return pieces


def _owns_variables(value: Any) -> bool:
    variables = getattr(value, "variables", None)
    return isinstance(variables, list | tuple) and all(
        isinstance(variable, keras.Variable | tf.Variable) for variable in variables
    )


def _symbol(spec):
    return keras.KerasTensor(spec.shape, spec.dtype.name) if isinstance(spec, tf.TensorSpec) else spec
