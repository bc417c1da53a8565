"""Turns the errors of a job's tasks into one exception in the caller."""

from __future__ import annotations

import contextlib
import linecache
import os
import pathlib
import re
import signal
import sys
import time

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.base.errors import TaskFailedError
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.tools.launch.supervision.decisions import ending
from tfdist_ext._src.tools.launch.supervision.messages import Error

_FRAME = re.compile(
    r'^(?P<indent> +)File "(?P<path>.*)", line (?P<line>\d+)(?P<rest>.*\n)(?P<source>\1 .*\n)?', re.MULTILINE
)
_EMPTY_TRACEBACK = re.compile(r"\ATraceback .*\n(?! )")
_LAUNCHER_FRAME = re.compile(
    rf'^  File "(?:<string>", line 1, in <module>|{re.escape(os.path.dirname(__file__))}/.*)\n(?:    .*\n)*',
    re.MULTILINE,
)


def record_uncaught(directory: pathlib.Path, task: str) -> None:
    """Writes the traceback of the error that is ending this task to a file instead of standard error."""
    redirection = contextlib.ExitStack()
    path = directory / f"{time.monotonic_ns():020}-{task}.error"
    file = path.open("w", buffering=1, encoding="utf-8", errors="backslashreplace")
    redirection.enter_context(contextlib.redirect_stderr(file))
    process_exit.before_existing_handlers(redirection.close)


def root_cause(directory: pathlib.Path, task: str, code: int) -> TaskFailedError:
    """Returns the exception for a job, given the first task that exited with a failure and its return code."""
    tracebacks = {
        path.stem.partition("-")[2]: text
        for path in sorted(directory.glob("*.error"))
        if (text := path.read_text(encoding="utf-8", errors="replace"))
    }
    # A task that dies without an exception is the cause of all other errors.
    if task in tracebacks or code in outcome.CONSEQUENCE_CODES:
        causes = [name for name, text in tracebacks.items() if not _is_consequence(text)]
        if causes and causes[0] != task:
            task, code = causes[0], 1
    if task in tracebacks:
        message = f"{task} raised an exception.\n\n{_for_cell(tracebacks[task])}"
    else:
        hint = " The machine may be out of memory; try fewer workers." if code == -signal.SIGKILL else ""
        message = f"{task} {ending(code)}.{hint}"
    return TaskFailedError(message, exit_code=outcome.exit_status(code), task=task)


def _is_consequence(text: str) -> bool:
    # Other threads may have logged before the traceback.
    return Error(text[max(0, text.find("Traceback (")) :].splitlines(), time=0).is_consequence


def _for_cell(text: str) -> str:
    """Returns a traceback without the launcher's frames, and with the names and source lines of cells."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None

    def frame(found: re.Match[str]) -> str:
        place, source = f'File "{found["path"]}"', found["source"] or ""
        with contextlib.suppress(AttributeError):  # IPython 7 does not name cells.
            if shell is not None and (label := shell.compile.format_code_name(found["path"])):
                place = " ".join(label)
        # Before Python 3.13, the default exception hook reads source lines only from files.
        if not source and (line := linecache.getline(found["path"], int(found["line"])).strip()):
            source = f"{found['indent']}  {line}\n"
        return f"{found['indent']}{place}, line {found['line']}{found['rest']}{source}"

    text = _EMPTY_TRACEBACK.sub("", _LAUNCHER_FRAME.sub("", text))
    return _FRAME.sub(frame, text).rstrip()
