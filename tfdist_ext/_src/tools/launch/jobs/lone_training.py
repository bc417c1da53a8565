"""Stops a job of `tfdist-ext run` in which every task trains its own model because the script creates no strategy.

Such a script may never import this package, so the launcher adds `site/sitecustomize.py` to the tasks' PYTHONPATH.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pathlib
import re
import shlex
import sys
from collections.abc import Mapping
from typing import Any

from tfdist_ext._src.base import after_import, errors, process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import launchers
from tfdist_ext._src.cluster.discovery.resolver import resolve

_SITE = str(pathlib.Path(__file__).with_name("site"))
_PATH = "PYTHONPATH"


def variables(inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables with which a task calls `install`."""
    return {_PATH: os.pathsep.join(filter(None, [_SITE, inherited.get(_PATH)]))}


def install() -> None:
    """Watches this task, but not the programs that it starts. Runs just before TensorFlow or Keras is imported."""
    others = [entry for entry in (environment.variable(_PATH) or "").split(os.pathsep) if entry != _SITE]
    environment.set_variable(_PATH, os.pathsep.join(others) or None)
    if environment.tf_config() is None or "tfdist_ext._src.tools.scripts.task" in sys.modules:
        return
    watch_leader()


def watch_leader(explanation: str | None = None) -> None:
    """Fails if this task leads several and trains without a strategy.

    Args:
        explanation: The cause and the remedy, if the program is not a script. The leader's result is then that of one
            device, and it logs a warning at its exit.
    """
    with contextlib.suppress(ValueError):  # The script may have replaced TF_CONFIG.
        cluster = resolve()
        if cluster.is_chief and cluster.world_size > 1 and not environment.are_tasks_independent():
            watch = _Watch(explanation)
            after_import.call("tensorflow", watch.observe_strategies)
            after_import.call("keras", watch.observe_fits)


class _Watch:
    def __init__(self, explanation: str | None = None) -> None:
        self._explanation = explanation
        self._has_strategy = self._has_trained = False
        self._process = os.getpid()

    def observe_strategies(self, tf: Any) -> None:
        original = tf.distribute.Strategy.__init__

        @functools.wraps(original)
        def create(strategy: Any, *args: Any, **kwargs: Any) -> None:
            # By name, which includes the experimental and the TensorFlow 1 classes.
            names = " ".join(kind.__name__ for kind in type(strategy).__mro__)
            self._has_strategy |= bool(re.search("CollectiveAllReduce|MultiWorker|ParameterServer", names))
            original(strategy, *args, **kwargs)

        tf.distribute.Strategy.__init__ = create

    def observe_fits(self, keras: Any) -> None:
        original = keras.callbacks.History.on_train_begin

        @functools.wraps(original)
        def on_train_begin(history: Any, *args: Any, **kwargs: Any) -> None:
            if not self._has_trained:
                # A script may train a baseline alone before it creates its strategy.
                if self._explanation or _mentions(rb"(?i)strategy|DataParallel"):
                    process_exit.register(process_exit.Stage.DECIDE_CODE, self._report)
                elif problem := self._problem():
                    raise errors.ClusterSpecError(problem)
                self._has_trained = True
            original(history, *args, **kwargs)

        keras.callbacks.History.on_train_begin = on_train_begin

    def _report(self) -> None:
        if process_exit.uncaught_error() is None and (problem := self._problem()):
            sys.stderr.write(f"[tfdist-ext] {problem}\n")
            if not self._explanation:
                process_exit.set_code(1)

    def _problem(self) -> str | None:
        # A script that reads its rank divides the work itself.
        if (
            self._has_strategy
            or os.getpid() != self._process
            or _mentions(rb"TF_CONFIG|cluster\.resolve|horovod")
        ):
            return None
        script = shlex.join(sys.argv) if sys.argv and sys.argv[0].endswith(".py") else "SCRIPT"
        explanation = self._explanation or (
            f"the script creates no multi-worker strategy. {launchers.IF_INTENDED} To distribute a script without a "
            f"strategy, use: tfdist-ext train {script}"
        )
        return f"Each worker trains a separate model, because {explanation}"


def _mentions(pattern: bytes) -> bool:
    try:
        return bool(re.search(pattern, pathlib.Path(sys.argv[0]).read_bytes()))
    except (OSError, IndexError):
        return False
