"""The record of what a worker has saved besides tensors. Only this module parses it, for all releases."""

from __future__ import annotations

import copy
import dataclasses
import pathlib
from collections.abc import Sequence
from typing import Any

from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.format.saved_position import SavedPosition
from tfdist_ext._src.checkpoint.format.saved_settings import SavedSettings

Plain = dict[str, Any]
_SUMMARY = {
    "step",
    "epoch",
    "fit",
    "finished_fits",
    "ends_fit",
    "platform",
    "settings",
    "start",
    "input",
    "call",
}


def python_file(worker: int) -> str:
    """Returns the name of the file with the record of a worker."""
    return f"worker-{worker:05d}.json"


@dataclasses.dataclass(frozen=True, kw_only=True)
class FinishedFit:
    """What is needed to skip one call of `fit`.

    Attributes:
        step: The step at which it ended.
        epochs: Its `epochs` argument.
        is_saved: Whether a checkpoint of its final state was written.
        is_stopped: Whether a callback stopped it.
        history: The `epoch` and `history` of its result.
        logs: The logs of its last epoch.
        passes: For each pass that it opened over the input, the number of batches that were requested.
        validation_passes: See `ValidationPasses`. Empty unless the validation data reshuffles.
    """

    step: int
    epochs: int
    is_saved: bool
    is_stopped: bool
    history: tuple[list[int], dict[str, list[Any]]]
    logs: Plain | None
    passes: list[int]
    validation_passes: Sequence[list[int]] = ()

    def to_plain(self) -> Plain:
        """Returns the record as plain data. An empty `validation_passes`, which earlier releases reject, is omitted."""
        return {key: value for key, value in vars(self).items() if key != "validation_passes" or value}


@dataclasses.dataclass(frozen=True)
class SavedFile:
    """A model file that a callback had saved.

    Attributes:
        path: Where it was.
        anchor: The name of the path in the program from which that follows, or an empty string.
        fields: The texts that complete that path.
        stamp: Its size, and the time of its last change in nanoseconds.
        copy: The file of the checkpoint that has its content, or None.
    """

    path: str
    anchor: str
    fields: list[str]
    stamp: list[int]
    copy: str | None


@dataclasses.dataclass(frozen=True, kw_only=True)
class SavedState:
    """One worker's record in one checkpoint. A field that its release did not write has the default.

    Attributes:
        step: Updates applied.
        epoch: The current epoch.
        batch: Steps completed in that epoch.
        has_step_begun: Whether the callbacks had already run `on_train_batch_begin` for the next step.
        fit: The number of the latest call of `fit` that had started; 0 if none had.
        finished_fits: The calls that had ended. None stands for one that raised, or that the release did not record.
        ends_fit: Whether this is the final state of the latest call.
        stopped: Whether a callback had stopped that call.
        stopped_within: The `batch`, `metrics` and `log_files` at a stop within an epoch.
        within: Whether training continues within the pass over the input.
        batches_of_pass: The length of a pass that Keras had counted.
        call: The `epochs` argument and the `Fit.seed` of the latest call, in the process that saved.
        start: Fingerprints of the `seed`, `weights` and `ids` with which the call started.
        settings: The settings with which it started.
        paths: The names of the variables, by key.
        optimizers: The keys of the variables that each optimizer trained, by its path.
        in_code: The paths of the global and enclosed variables that it holds.
        platform: See `model_settings.platform`.
        before_end: The keys of the variables that the end of the call changed.
        is_end_edited: Whether a custom `on_train_end` made such a change.
        after_end: The `random` and `objects` with which the call returned, if its end could change anything.
        input: The position in the training data.
        files: In the chief's record, the model files of the calls so far, oldest first.
        uncaptured: Why the state of callbacks that steer training is incomplete, by the name of the piece.
        plain: The record as it is stored. The remaining fields are parsed by the objects that wrote them.
    """

    step: int
    epoch: int = 0
    batch: int = 0
    has_step_begun: bool = False
    fit: int = 0
    finished_fits: Sequence[FinishedFit | None] = ()
    ends_fit: bool = False
    stopped: bool = False
    stopped_within: Plain | None = None
    within: bool = False
    batches_of_pass: int | None = None
    call: Plain | None = None
    start: Plain | None = None
    settings: SavedSettings = dataclasses.field(default_factory=SavedSettings)
    paths: dict[str, str] = dataclasses.field(default_factory=dict)
    optimizers: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    in_code: Sequence[str] = ()
    platform: str = ""
    before_end: Sequence[str] = ()
    is_end_edited: bool = False
    after_end: Plain | None = None
    files: Sequence[SavedFile] | None = None
    uncaptured: dict[str, str] = dataclasses.field(default_factory=dict)
    plain: Plain = dataclasses.field(default_factory=dict)
    worker: int = 0
    input: SavedPosition | None = None
    fit_input: Plain | None = None
    callbacks: Plain | None = None
    log_files: Plain | None = None
    random: Plain = dataclasses.field(default_factory=dict)
    objects: Plain = dataclasses.field(default_factory=dict)
    books: Plain | None = None
    trial_reports: Sequence[list[tuple[int, float]]] = ()

    @classmethod
    def read(cls, folder: str, worker: int = 0) -> SavedState:
        """Reads the record of a worker from a checkpoint."""
        return cls.parse(plain_data.loads(pathlib.Path(folder, python_file(worker)).read_bytes()))

    @classmethod
    def parse(cls, plain: Plain) -> SavedState:
        """Returns the record for the result of `TrainingState.python_state` or of `summary`."""
        known = {field.name: plain[field.name] for field in dataclasses.fields(cls) if field.name in plain}
        finished = [one and FinishedFit(**one) for one in plain.get("finished_fits", ())]
        known["finished_fits"] = finished + [None] * (plain["fit"] - 1 - len(finished))
        known["settings"] = SavedSettings.parse(plain.get("settings"))
        known["input"] = SavedPosition.parse(plain["input"]) if plain.get("input") else None
        known["step"] = plain["step"]
        if "files" in plain:
            known["files"] = [SavedFile(**one) for one in plain["files"]]
        return cls(**known, plain=plain)

    def summary(self) -> Plain:
        """Returns the stored fields that identify the call, which are small enough to send."""
        return {key: self.plain[key] for key in self.plain.keys() & _SUMMARY}

    def record_of(self, number: int) -> FinishedFit | None:
        """Returns the record of a call, counted from 1."""
        return self.finished_fits[number - 1] if number <= len(self.finished_fits) else None

    def before_stop(self) -> SavedState:
        """Returns the record of a stopped run as if it had been saved at the step of the stop."""
        if (stop := self.stopped_within) is None:
            return dataclasses.replace(self, stopped=False)
        callbacks = copy.deepcopy(self.callbacks or {})
        history = callbacks.get("History", {}).get("state", {})
        for values in (history.get("epoch", []), *history.get("history", {}).values()):
            del values[-1:]
        return dataclasses.replace(
            self, stopped=False, epoch=self.epoch - 1, batch=stop["batch"], within=True, callbacks=callbacks,
            log_files=stop["log_files"],
        )  # fmt: skip
