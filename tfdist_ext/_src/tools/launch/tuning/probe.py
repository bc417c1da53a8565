"""Runs a user's script in a worker of a trial, up to its first `fit`, and keeps it from writing training state.

Usage: `python -m THIS_MODULE FOLDER SECONDS (SCRIPT | -m MODULE) [ARGUMENTS]`. Under an SSH agent,
FOLDER is only a name: the agent's report directory carries the result, and temporary files stay beside it.

The replacements here exist only in trial processes, and must also work for scripts that never import this package.
Each is made when the script imports its module, because scripts set environment variables before their imports.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import os
import pathlib
import runpy
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

from tfdist_ext._src.base import after_import
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.tuning.measurement import (
    HIDE_CHECKPOINTS,
    READ_CHECKPOINT,
    Failure,
    ResultFile,
)

_CUSTOM_LOOP = (
    "the script trains in a custom loop, and `tune` measures only `fit` of Keras 3. Write a settings file by hand, "
    "and compare runs with `tfdist-ext run --settings`"
)
_PARAMETER_SERVERS = "the script uses parameter servers, and `tune` supports only synchronous training"


class _Readable:
    """The reading methods of a manager's real directory, or of its stand-in once the script has saved there."""

    def __init__(self, real: Any, scratch: Any, marker: pathlib.Path):
        self.real, self._scratch, self._marker = real, scratch, marker

    def __getattr__(self, name: str) -> Any:
        if name not in (
            "check",
            "has",
            "is_local",
            "look",
            "names",
            "newest_first",
            "path",
            "read_state_file",
            "records",
        ):
            raise AttributeError(name)
        if self._scratch.records():
            return getattr(self._scratch, name)
        if name == "check" or (name == "names" and self.real.read_state_file()):  # Ours, or TensorFlow's.
            self._marker.write_text("\n")  # An agent does not send empty files.
        return getattr(self.real, name)


class _Probe:
    def __init__(self, folder: pathlib.Path, results: pathlib.Path, seconds: float):
        self._folder, self._results, self._seconds = folder, results, seconds
        self._result = ResultFile(results)
        self._variables = environment.inherited()
        self._is_in_fit = False

    def install(self) -> None:
        after_import.call("keras", self._measure_fit)
        after_import.call("tensorflow", self._guard_tensorflow)
        after_import.call("tf_keras", self._reject_keras_2)
        after_import.call("tfdist_ext._src.checkpoint.manager", self._redirect_checkpoints)
        after_import.call("tfdist_ext._src.parameter_server.strategy", self._reject_parameter_servers)
        after_import.call("tfdist_ext._src.cluster.run_records.recording.run_record", self._redirect_records)
        after_import.call("tfdist_ext._src.tools.scripts.task", self._drop_script_checkpoints)

    def _reject(self, reason: str) -> NoReturn:
        self._result.end_with(Failure(reason))

    def _scratch(self, path: object) -> str:
        """Returns a temporary stand-in for a path; the same one on all workers."""
        return str(self._folder.parent / hashlib.sha256(str(path).encode()).hexdigest()[:16])

    def _measure_fit(self, keras: Any) -> None:
        def fit(model: Any, *args: Any, **kwargs: Any) -> NoReturn:
            if keras.backend.backend() != "tensorflow":
                self._reject(
                    f"Keras uses the {keras.backend.backend()} backend; set KERAS_BACKEND=tensorflow"
                )
            from tfdist_ext._src.tools.launch.tuning import timed_fit

            self._is_in_fit = True
            timed_fit.run(model, args, kwargs, self._result, self._seconds, self._variables)

        keras.Model.fit = fit

    def _guard_tensorflow(self, tf: Any) -> None:
        gradient, cache = tf.GradientTape.gradient, tf.data.Dataset.cache

        @functools.wraps(gradient)
        def checked_gradient(tape: Any, target: Any, sources: Any, *args: Any, **kwargs: Any) -> Any:
            # A model may differentiate by its inputs in any call. Only variables can be assigned.
            if not self._is_in_fit and any("assign" in dir(one) for one in tf.nest.flatten(sources)):
                self._reject(_CUSTOM_LOOP)
            return gradient(tape, target, sources, *args, **kwargs)

        @functools.wraps(cache)
        def redirected_cache(dataset: Any, filename: Any = "", name: str | None = None) -> Any:
            # A killed writer leaves a lock file, on which every later run would fail.
            if isinstance(filename, str) and filename and not tf.io.gfile.exists(f"{filename}.index"):
                filename = str(self._folder / pathlib.Path(self._scratch(filename)).name)
            return cache(dataset, filename, name)

        tf.GradientTape.gradient, tf.data.Dataset.cache = checked_gradient, redirected_cache

    def _reject_keras_2(self, tf_keras: Any) -> None:
        tf_keras.Model.fit = lambda *args, **kwargs: self._reject(
            "the script uses Keras 2; `tune` needs Keras 3"
        )

    def _reject_parameter_servers(self, module: Any) -> None:
        kind = module.ParameterServerStrategy
        # `strategy_from_environment` reads the signature.
        kind.__init__ = functools.wraps(kind.__init__)(
            lambda *args, **kwargs: self._reject(_PARAMETER_SERVERS)
        )

    def _redirect_checkpoints(self, module: Any) -> None:
        """Makes every manager write to an empty directory. It reads the real one, unless the trial hides that."""
        open_directory, reader, join = module.open_directory, module.Reader, module.joining.join
        readable: dict[str, _Readable] = {}

        def open_scratch(path: Any) -> Any:
            scratch = open_directory(self._scratch(path))
            real = scratch if self._folder.parent.name == HIDE_CHECKPOINTS else open_directory(path)
            readable[scratch.path] = _Readable(real, scratch, self._results.parent / READ_CHECKPOINT)
            return scratch

        def create_reader(state: Any, participants: Any, directory: Any, *args: Any) -> Any:
            return reader(state, participants, readable[directory.path], *args)

        def join_like_real(participants: Any, directory: str) -> Any:
            # For an object store, this writes nothing and makes the chief read for all workers.
            real = readable[directory].real
            return join(participants, directory if real.is_local else real.path)

        def steps(manager: Any) -> list[int]:
            return sorted({one.step for one in readable[manager.directory.path].records() if not one.problem})

        module.open_directory, module.Reader, module.joining.join = (
            open_scratch,
            create_reader,
            join_like_real,
        )
        module.TrainingCheckpointManager.steps = steps

    def _drop_script_checkpoints(self, module: Any) -> None:
        """Makes `tfdist-ext train` ignore --checkpoints, so that no `fit` is skipped and no seed is stored."""
        original = module.Task.__init__

        def create(task: Any, script: Any, request: Any, *args: Any) -> None:
            original(task, script, dataclasses.replace(request, checkpoints=None), *args)

        module.Task.__init__ = create

    def _redirect_records(self, module: Any) -> None:
        original = module.RunRecord.__init__

        def create(record: Any, listener: Any, directory: object, *args: Any, **kwargs: Any) -> None:
            original(record, listener, self._scratch(directory), *args, **kwargs)

        module.RunRecord.__init__ = create


def _folders(trial: str) -> tuple[pathlib.Path, pathlib.Path]:
    """Creates this worker's directories for temporary files and for its result."""
    scratch = results = pathlib.Path(trial)
    if not scratch.is_absolute():
        results = pathlib.Path(environment.inherited()[environment.REPORT])
        scratch = results.parent / trial
        environment.set_variable(environment.REPORT, None)
    name = f"worker-{json.loads(environment.tf_config() or '')['task']['index']}"
    for folder in (scratch, results):
        (folder / name).mkdir(parents=True, exist_ok=True)
    return scratch / name, results / name


def main(argv: Sequence[str]) -> NoReturn:
    """Runs the script as Python would."""
    folder, seconds, *sys.argv[:] = argv
    _Probe(*_folders(folder), float(seconds)).install()
    if sys.argv[0] == "-m":
        del sys.argv[0]
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        if not sys.flags.safe_path:
            sys.path[0] = os.path.dirname(os.path.realpath(sys.argv[0]))
        runpy.run_path(sys.argv[0], run_name="__main__")
    sys.exit()


if __name__ == "__main__":
    main(sys.argv[1:])
