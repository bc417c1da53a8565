"""Checks that TensorFlow and Keras can be imported, and explains a failure."""

from __future__ import annotations

import contextlib
import importlib.metadata
import platform
import re
import signal
import subprocess
import sys
from collections.abc import Mapping

from tfdist_ext._src.base import builds, releases
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.supervision.decisions import ending

# The exit codes of a job whose task crashed in native code, which can happen during an import.
CRASH_CODES = (128 + signal.SIGILL, 128 + signal.SIGABRT, 128 + signal.SIGSEGV)
# The lowest supported release of NumPy, and the first one with which TensorFlow cannot be imported.
_NUMPY_LOWEST, _NUMPY_ABOVE = (1, 26), (2, 6)
_PROGRAM = "import tensorflow, keras"
_TIMEOUT_SECONDS = 600
_EXCEPTION = re.compile(r"^[\w.]*(?:Error|Exception)\b.*", re.MULTILINE)


def import_problem() -> str | None:
    """Imports TensorFlow and Keras in a new process, because an incompatible native library can crash the importer.

    Returns:
        A message with the cause, the installed versions and the fix, or None if both can be imported.
    """
    if sys.modules.get("tensorflow") and sys.modules.get("keras"):
        return None
    if builds.is_missing():
        return builds.MISSING
    # The safe path keeps a user's `keras.py` in the working directory from being run.
    variables = {**environment.inherited(), environment.KERAS_BACKEND: "tensorflow", "PYTHONSAFEPATH": "1"}
    try:
        done = subprocess.run(
            [sys.executable, "-c", _PROGRAM],
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            errors="replace",
            timeout=_TIMEOUT_SECONDS,
        )
    except subprocess.TimeoutExpired:
        return (
            f"Importing TensorFlow and Keras timed out after {_TIMEOUT_SECONDS} s. Check the file system that holds "
            f"{sys.prefix}, and the load of this host."
        )
    if done.returncode == 0:
        return None
    return explain(done.returncode, done.stderr, builds.installed_builds(), _versions())


def explain(code: int, stderr: str, tensorflows: Mapping[str, str], versions: Mapping[str, str]) -> str:
    """Returns the message for a failed import. Pure.

    Args:
        code: The return code of the importing process; negative for a signal.
        stderr: Its standard error.
        tensorflows: The versions of the installed builds of TensorFlow, by distribution name.
        versions: The versions of other components, by distribution name.
    """
    exceptions = _EXCEPTION.findall(stderr) if code > 0 else []
    cause = exceptions[-1].strip() if exceptions else f"the process {ending(code)}"
    installed = ", ".join(f"{name} {version}" for name, version in {**tensorflows, **versions}.items())
    return (
        f"TensorFlow or Keras cannot be imported: {cause}\n"
        f"  Installed: {installed}.\n"
        f"  To reproduce: python -c '{_PROGRAM}'\n"
        f"  {_fix(code, tensorflows, versions.get('numpy'))}"
    )


def _fix(code: int, tensorflows: Mapping[str, str], numpy: str | None) -> str:
    if conflict := builds.problem_with(dict(tensorflows)):
        return conflict
    if code == -signal.SIGILL:
        return (
            "This processor lacks instructions that TensorFlow needs, such as AVX. Use another host or build."
        )
    if code == -signal.SIGKILL:
        return "The process probably ran out of memory. Free some memory, or raise the limit."
    if numpy is not None and not _NUMPY_LOWEST <= releases.major_minor(numpy) < _NUMPY_ABOVE:
        supported = "numpy>={}.{},<{}.{}".format(*_NUMPY_LOWEST, *_NUMPY_ABOVE)
        return f"NumPy {numpy} is unsupported. Run `pip install '{supported}'`."
    if "tensorflow-tpu" in tensorflows:
        return "Create a new virtual environment, and run `pip install '.[tpu]'` in the tfdist_ext checkout."
    return (
        "Create a new virtual environment, and install the tested versions from the tfdist_ext checkout: "
        "`pip install -c constraints.txt '.[cpu]'`, or `'.[cuda]'` for GPUs."
    )


def _versions() -> dict[str, str]:
    versions = {}
    for name in ("keras", "numpy", "protobuf"):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions[name] = importlib.metadata.version(name)
    return {**versions, "Python": platform.python_version()}
