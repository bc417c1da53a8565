"""Owns the end of a process: its exit code, the report of an uncaught error, and the order of the last actions.

The actions run by `Stage`, after all `atexit` handlers of the program and its libraries. These handlers can therefore
still save and communicate, and an action that changes the exit code skips none of them.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import dataclasses
import dis
import enum
import functools
import gc
import os
import platform
import sys
import threading
import time
import traceback
from collections.abc import Callable
from types import CodeType, FrameType, TracebackType
from typing import Any, NoReturn

from tfdist_ext._src.base import operating_system

Action = Callable[[], object]

# Python's hook, and the one that Ubuntu puts in front of it.
_DEFAULT_HOOKS = ("sys", "apport_python_hook")
# The outermost frame of a script, and of `python -m`.
_ENTRY_POINTS = ("<module>", "_run_module_as_main")
_INTERRUPTED = 130
_FORWARDING_SECONDS = 0.2
# What a task logs when it defers Ctrl-C. The launcher then gives the job time to save.
DEFERRED_INTERRUPT = "Interrupted: saving a checkpoint after the current step or validation"
SAVING_ALONE = "Saving the last completed step,"


class Stage(enum.Enum):
    """The stages, in order. Within a stage, the action that was registered last runs first.

    Attributes:
        FINISH_SAVES: Waits for checkpoints that are being written.
        STOP_WORK: Stops threads, writes records and releases locks, before a launcher has a reason to kill the task.
        DECIDE_CODE: Turns failures that the program has not seen into an exit code.
        NOTIFY_PEERS: Reports the outcome to the other tasks.
        AWAIT_PEERS: Waits for their outcome. A lost peer can still turn a success into a failure.
        CLOSE: Closes connections, and removes temporary files.
        LEAVE: Finalizes native libraries. Only these actions may call `exit_now`.
    """

    FINISH_SAVES = enum.auto()
    STOP_WORK = enum.auto()
    DECIDE_CODE = enum.auto()
    NOTIFY_PEERS = enum.auto()
    AWAIT_PEERS = enum.auto()
    CLOSE = enum.auto()
    LEAVE = enum.auto()


@dataclasses.dataclass
class _Process:
    """The state that a forked child does not inherit."""

    actions: dict[Stage, dict[Action, bool]] = dataclasses.field(
        default_factory=lambda: {stage: {} for stage in Stage}
    )
    has_program_ended: bool = False
    have_handlers_run: bool = False
    skips_finalization: bool = False
    error: BaseException | None = None
    last_translation: tuple[BaseException, BaseException] | None = None
    requested_code: int | None = None
    decided_code: int | None = None


_process = _Process()
_translators: list[Callable[[BaseException], BaseException]] = []
_format: Callable[[BaseException, TracebackType | None], str | None] | None = None
_code_of: Callable[[BaseException], int | None] | None = None


def register(stage: Stage, action: Action) -> Callable[[], None]:
    """Runs an action once when this process ends, however often it is registered. Its errors are only printed.

    Returns:
        A function that runs the action early, unless it has run or the caller is a forked child.
    """
    _arm()
    _process.actions[stage][action] = True

    def run_early() -> None:
        if _process.actions[stage].pop(action, False):
            action()

    return run_early


def before_existing_handlers(action: Action) -> None:
    """Runs an action ahead of the `atexit` handlers that exist now, for state that these handlers depend on."""
    owner = _process
    atexit.register(lambda: action() if _process is owner else None)


def uncaught_error() -> BaseException | None:
    """Returns the exception that has ended the program, if any. An error that was only printed does not count."""
    if _process.error is None or _process.requested_code == 0:  # An exception hook can call `sys.exit`.
        return None
    return _translated(_process.error)


def code() -> int:
    """Returns the exit code that this process is about to have. That of `SystemExit` needs `observe_system_exit`."""
    if _process.decided_code is not None:
        return _process.decided_code
    if _process.requested_code is None and _code_of is not None and (error := uncaught_error()) is not None:
        return _code_of(error) or _code_of_python()
    return _code_of_python()


def set_code(status: int) -> None:
    """Replaces the exit code, and implies `skip_finalization`. The remaining actions still run."""
    _process.decided_code = status
    skip_finalization()


def set_error_codes(code_of: Callable[[BaseException], int | None]) -> None:
    """Sets the function that returns the exit code for an uncaught error, or None for Python's."""
    global _code_of
    _code_of = code_of
    _arm()


def skip_finalization() -> None:
    """Makes the process end right after the last stage, without shutting the interpreter down."""
    _process.skips_finalization = True
    _arm()


def skip_native_handlers(status: int | None = None) -> bool:
    """Makes the process end after the interpreter's shutdown, without the exit handlers of C libraries.

    Args:
        status: The exit code, or None for Python's.

    Returns:
        Whether the C library supports this.
    """
    if platform.libc_ver()[0] != "glibc":
        return False
    libc = ctypes.PyDLL(None)
    # The last handler runs first. `on_exit` passes the exit code as the first argument.
    if status is None:
        libc.on_exit(libc["_exit"], None)
    else:
        libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(status), None)
    libc["__cxa_atexit"](libc.fflush, None, None)
    return True


def exit_without_unwinding(status: int) -> NoReturn:
    """Runs the exit handlers and the stages, and ends the process from any thread, without `finally` blocks."""
    set_code(status)
    if not _process.have_handlers_run:
        atexit._run_exitfuncs()
    _run_stages()
    exit_now(code())


def exit_now(status: int, *, flushes: bool = True) -> NoReturn:
    """Ends the process from any thread, without handlers or stages. Flushing can block on a full pipe."""
    if flushes:
        flush_output()
    os._exit(status)


def flush_output() -> None:
    """Flushes standard output and standard error, which the program may have closed or replaced."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()


def is_copy_of_interrupt() -> bool:
    """Makes one Ctrl-C count once, although a wrapper such as `timeout` forwards it too.

    A SIGINT handler calls this first. It waits briefly, so that copies arrive while the handler runs, and returns True
    in these nested calls. A flag could not identify them, because a copy can arrive before the first instruction.
    """
    handler, *outer = (frame.f_code for frame, _ in traceback.walk_stack(sys._getframe(1)))
    if handler in outer:
        return True
    time.sleep(_FORWARDING_SECONDS)
    return False


def quiet_interrupt() -> KeyboardInterrupt:
    """Returns an interrupt that has no traceback if it ends the program, for a caller that has logged the reason."""
    error = KeyboardInterrupt()  # Python ends with SIGINT only for this exact class.
    vars(error)["is_quiet"] = True
    if _is_default(sys.excepthook):
        sys.excepthook = _ExceptionHook(sys.excepthook)
    return error


def translate_errors(translate: Callable[[BaseException], BaseException]) -> None:
    """Replaces an uncaught error with a function's result, both in its report and for the exit code."""
    _translators.insert(0, translate)
    _process.last_translation = None
    if not isinstance(sys.excepthook, _ExceptionHook):
        sys.excepthook = _ExceptionHook(sys.excepthook)


def format_errors(text_of: Callable[[BaseException, TracebackType | None], str | None]) -> None:
    """Prints a function's result for an uncaught error, unless it is None or the program has its own hook."""
    global _format
    _format = text_of
    if _is_default(sys.excepthook):
        sys.excepthook = _ExceptionHook(sys.excepthook)


@functools.cache
def observe_system_exit() -> None:
    """Enables `code` for `SystemExit`.

    Python does not tell exit handlers the exit code. It reads `SystemExit.code` just before it runs them, and that
    read, the only one without a calling frame, is observed here. Programs see no difference.
    """
    original = vars(SystemExit)["code"]

    def get(error: SystemExit) -> Any:
        value = original.__get__(error)
        if sys._getframe().f_back is None:
            _process.requested_code = value % 256 if isinstance(value, int) else int(value is not None)
            # Unless an exception hook has raised it, any earlier error was handled.
            if error.__traceback__ is not None and _find_entry_point(error.__traceback__.tb_frame):
                _process.has_program_ended = True
        return value

    gc.get_referents(vars(SystemExit))[0]["code"] = property(get, original.__set__, original.__delete__)
    ctypes.pythonapi.PyType_Modified(ctypes.py_object(SystemExit))
    if sys.version_info < (3, 12):
        # Modules that have run `from sys import exit`.
        for names in gc.get_referrers(_sys_exit):
            if isinstance(names, dict) and "__spec__" in names and names is not globals():
                names.update({name: _exit_with_instance for name, one in names.items() if one is _sys_exit})


_sys_exit = sys.exit


@functools.wraps(_sys_exit)
def _exit_with_instance(*status: Any) -> NoReturn:
    try:
        _sys_exit(*status)
    except SystemExit:  # Python 3.11 creates the instance only for a handler.
        raise


class _ExceptionHook:
    """Only prints. A call does not mean that the program ends, and the program may replace the hook."""

    def __init__(self, previous: Callable[..., object]):
        self._previous = previous

    def __call__(self, kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
        if isinstance(error, KeyboardInterrupt) and "is_quiet" in vars(error) and _is_default(self._previous):
            return
        if isinstance(error, BaseException):  # A program may pass an empty `sys.exc_info()`.
            before, error = error.__traceback__, _translated(error)
            kind, frames = type(error), frames if error.__traceback__ is before else error.__traceback__
            if _format is not None and _is_default(self._previous) and sys.stderr is not None:
                if (text := _format(error, frames)) is not None:
                    # One write, so that the log records of other threads cannot end up inside it.
                    sys.stderr.write(text)
                    sys.stderr.flush()
                    return
        self._previous(kind, error, frames)


def _is_default(hook: object) -> bool:
    return getattr(hook, "__module__", None) in _DEFAULT_HOOKS


def _translated(error: BaseException) -> BaseException:
    """Applies the translators once, because they may probe other tasks."""
    if _process.last_translation is None or all(error is not one for one in _process.last_translation):
        result = error
        for translate in _translators:
            try:
                result = translate(result)
            except Exception:
                _print_failure(translate)
        _process.last_translation = error, result
    return _process.last_translation[1]


def _code_of_python() -> int:
    if _process.requested_code is not None:
        return _process.requested_code
    return _INTERRUPTED if isinstance(_process.error, KeyboardInterrupt) else int(_process.error is not None)


def _find_entry_point(inner: FrameType) -> CodeType | None:
    """Returns the code of the program's outermost frame, or None if `inner` does not run below it."""
    *_, (frame, _) = traceback.walk_stack(inner)
    return frame.f_code if frame.f_code.co_name in _ENTRY_POINTS else None


def _has_ended_program(frames: TracebackType) -> bool:
    """Returns whether an exception has left the program's outermost frame.

    `PyErr_Print`, pytest and consoles also set `sys.last_value`, but for an exception that was caught further in.
    """
    frame, source = frames.tb_frame, frames.tb_frame.f_code
    # Python 3.14 clears `inspect` when it shows the prompt.
    has_prompt = sys.flags.inspect or sys.flags.interactive
    if has_prompt or ("ps1" in vars(sys) and source.co_filename.startswith("<stdin")):
        return False  # Python's own prompt continues after an error.
    is_entry_point = source.co_name in _ENTRY_POINTS if _entry_point is None else source is _entry_point
    if not is_entry_point or frame.f_back is not None:
        return False
    return not dis.opname[source.co_code[frame.f_lasti]].startswith("RETURN_")


def _note_end_of_program() -> None:
    if not _process.has_program_ended:
        _process.has_program_ended = True
        frames = vars(sys).get("last_traceback")
        if frames is not None and _has_ended_program(frames):
            _process.error = vars(sys).get("last_value")


def _run_stages() -> None:
    _process.have_handlers_run = True
    while actions := next(filter(None, _process.actions.values()), None):
        action = None
        try:
            action, _ = actions.popitem()
            action()
        except BaseException:  # Ctrl-C also ends only the current action.
            _print_failure(action)
    status = code()
    if _process.skips_finalization or (status != _code_of_python() and not skip_native_handlers(status)):
        exit_now(status)
    _process.error = _process.last_translation = None  # Their frames may hold files that are not flushed yet.


def _print_failure(function: object) -> None:
    with contextlib.suppress(Exception):
        sys.stderr.write(f"Exception ignored at exit in {function!r}:\n{traceback.format_exc()}")


class _AfterHandlers:
    """An exit handler that runs the stages when `atexit` releases it, which it does after the last handler."""

    def __call__(self) -> None:
        _note_end_of_program()

    def __del__(self) -> None:
        if _process.has_program_ended:
            _run_stages()
        else:  # `multiprocessing` clears the handlers when a child starts.
            _arm.cache_clear()


@functools.cache
def _arm() -> None:
    atexit.register(_AfterHandlers())


def _forget_parent() -> None:
    global _process
    # The parent's objects stay alive, because their destructors may need threads that the child lacks.
    _ancestors.append(_process)
    _process = _Process()


_ancestors: list[_Process] = []
_entry_point = _find_entry_point(sys._getframe())
operating_system.after_fork(_forget_parent)
try:
    # This runs before Python waits for threads and calls exit handlers, which may print further errors.
    threading._register_atexit(_note_end_of_program)  # type: ignore[attr-defined]
except RuntimeError:  # The package is imported during the exit.
    _note_end_of_program()
if sys.version_info < (3, 12):
    # On import, because `sys.exit(main())` looks the function up before `main` creates a strategy.
    sys.exit = _exit_with_instance
