"""Python runs this file at its start in the tasks of `tfdist-ext run`; see `../lone_training.py`.

It must work in any interpreter that a task starts, and imports nothing of the package until TensorFlow or Keras is.
"""

import contextlib
import importlib.util
import os
import sys


class _Finder:
    def find_spec(self, name, path=None, target=None):  # type: ignore[no-untyped-def]
        if name not in ("keras", "tensorflow"):
            return None
        sys.meta_path.remove(self)
        with contextlib.suppress(ImportError, SyntaxError):
            importlib.import_module("tfdist_ext._src.tools.launch.jobs.lone_training").install()
        return importlib.util.find_spec(name)


def _run_next_customization() -> None:
    """Runs the `sitecustomize` that this one hides, if there is one."""
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    own = sys.modules.pop(__name__)
    try:
        importlib.import_module(__name__)
    except ImportError as error:
        if error.name != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, _Finder())
    _run_next_customization()
