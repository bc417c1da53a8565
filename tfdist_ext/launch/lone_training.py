"""Tells the user of `tfdist-ext run` if every task trains its own model because the script creates no strategy.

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

from tfdist_ext import after_import, process_exit
from tfdist_ext.cluster import environment, resolve

_SITE = str(pathlib.Path(__file__).with_name("site"))
_PATH = "PYTHONPATH"


def variables(inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables with which a task calls `install`."""
    return {_PATH: os.pathsep.join(filter(None, [_SITE, inherited.get(_PATH)]))}


def install() -> None:
    """Watches this task, but not the programs that it starts. Runs just before TensorFlow or Keras is imported."""
    others = [entry for entry in (environment.variable(_PATH) or "").split(os.pathsep) if entry != _SITE]
    environment.set_variable(_PATH, os.pathsep.join(others) or None)
    is_restart = environment.variable(environment.RESTART_COUNT) not in (None, "0")
    if is_restart or environment.tf_config() is None or "tfdist_ext.scripts.task" in sys.modules:
        return
    watch_leader()


def watch_leader(explanation: str | None = None) -> None:
    """Warns if this task leads several and trains without a strategy.

    Args:
        explanation: The cause and the remedy, if the program is not a script. The warning then waits for the exit.
    """
    with contextlib.suppress(ValueError):  # The script may have replaced TF_CONFIG.
        cluster = resolve()
        if cluster.is_chief and cluster.world_size > 1:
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
                self._has_trained = True
                # A script may train a baseline alone before it creates its strategy.
                if self._explanation or _mentions_strategies():
                    process_exit.register(process_exit.Stage.STOP_WORK, self._report)
                else:
                    self._report()
            original(history, *args, **kwargs)

        keras.callbacks.History.on_train_begin = on_train_begin

    def _report(self) -> None:
        if not self._has_strategy and os.getpid() == self._process and process_exit.uncaught_error() is None:
            script = shlex.join(sys.argv) if sys.argv and sys.argv[0].endswith(".py") else "SCRIPT"
            explanation = self._explanation or (
                "the script creates no multi-worker strategy. To distribute a script without a strategy, use: "
                f"tfdist-ext train {script}"
            )
            sys.stderr.write(f"[tfdist-ext] each worker trains a separate model, because {explanation}\n")


def _mentions_strategies() -> bool:
    try:
        return bool(re.search(rb"(?i)strategy|DataParallel", pathlib.Path(sys.argv[0]).read_bytes()))
    except (OSError, IndexError):
        return False
