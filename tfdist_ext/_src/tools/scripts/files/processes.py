"""The handlers of `os.system` and `subprocess`."""

from __future__ import annotations

import contextlib
import functools
import inspect
import io
import os
import posix
import re
import stat
import subprocess
import threading
import traceback
import weakref
from collections.abc import Iterator
from typing import Any

from tfdist_ext._src.tools.scripts.files.commands import Command
from tfdist_ext._src.tools.scripts.files.interception import Call, Function, Handler
from tfdist_ext._src.tools.scripts.files.view import observing, thread

_COMMAND = "_tfdist_ext_command"
_SIGNATURE = inspect.signature(subprocess.Popen.__init__)
_OF_THE_STAND_IN = (
    "bufsize text universal_newlines encoding errors start_new_session process_group preexec_fn"
)
_MONITOR = re.compile(r"(\S*/)?(df|free|nvidia-smi|ps|rocm-smi)( [\w =,.%/-]*)?")
_BUFFER_BYTES = 1 << 16
_threads_of_callbacks: weakref.WeakSet[threading.Thread] = weakref.WeakSet()


def handlers() -> list[tuple[Any, str, Handler]]:
    """Returns the argument of `interception.replace`."""
    return [
        (os, "system", _system),
        (subprocess.Popen, "__init__", _start),
        (threading.Thread, "start", _start_thread),
    ]


def _is_for_input(call: Call) -> bool:
    """Input pipelines decode different examples on each worker, also on their own threads and processes."""
    is_of_callback = call.site.is_in_callback or threading.current_thread() in _threads_of_callbacks
    return call.site.is_in_graph or ("loop" in call.view.state and not is_of_callback)


def _start_thread(call: Call) -> None:
    if call.site.is_in_callback and call.site.is_direct:
        _threads_of_callbacks.add(call.args[0])
    call.run()


def _system(call: Call) -> int:
    if _is_for_input(call):
        return call.run()
    command = Command(call.view, call.site, call.get("0 command"), None)
    status = command.start(call.run)
    command.finish()
    return status or 0


def _is_monitoring(call: Call) -> bool:
    """A thread that polls the state of the host runs at other times on each worker, and changes nothing."""
    arguments = call.get("1 args")
    text = " ".join(map(str, arguments)) if isinstance(arguments, (list, tuple)) else str(arguments)
    return threading.current_thread() is not threading.main_thread() and bool(_MONITOR.fullmatch(text))


def _start(call: Call) -> None:
    if _is_for_input(call) or _is_monitoring(call):
        return call.run()
    options = _SIGNATURE.bind(*call.args, **call.kwargs).arguments
    process, arguments = options["self"], options["args"]
    if not isinstance(arguments, (str, bytes, os.PathLike)):
        arguments = list(arguments)
        call = call.with_("1 args", arguments) if isinstance(options["args"], Iterator) else call
    outputs = [one for name in ("stdout", "stderr") if (one := _file(options.get(name))) is not None]
    command = Command(call.view, call.site, arguments, options.get("cwd"), outputs)
    command.start(call.run)
    if not command.runs_here:
        if any(
            one.f_globals.get("__name__") == "asyncio.unix_events" for one, _ in traceback.walk_stack(None)
        ):
            command.fail("it starts a command through asyncio")
        # A real process has an ID that the script can signal. It consumes the input, and ends with it.
        streams = {
            name: subprocess.PIPE if options.get(name) == subprocess.PIPE else subprocess.DEVNULL
            for name in ("stdin", "stdout", "stderr")
        }
        kept = {name: options[name] for name in _OF_THE_STAND_IN.split() if name in options}
        call.original(process, "exec cat >/dev/null", shell=True, **streams, **kept)
        process.args = options["args"]
    _Process(process, command)
    return None


def _file(stream: Any) -> int | None:
    """Returns the descriptor of an output that is a file."""
    with contextlib.suppress(AttributeError, OSError, ValueError):
        descriptor = stream if isinstance(stream, int) else stream.fileno()
        if descriptor > 2 and stat.S_ISREG(posix.fstat(descriptor).st_mode):
            return descriptor
    return None


def share_results() -> None:
    """Makes the methods of `subprocess.Popen` return the same on all workers."""

    def sharing(original: Function) -> Function:
        @functools.wraps(original)
        def method(self: Any, *args: Any, **kwargs: Any) -> Any:
            run = functools.partial(original, self, *args, **kwargs)
            if thread.is_unobserved or _COMMAND not in vars(self):
                return run()
            with observing(False):
                return vars(self)[_COMMAND].call(self, original.__name__, run)

        return method

    for name in ("poll", "wait", "communicate", "send_signal"):
        setattr(subprocess.Popen, name, sharing(vars(subprocess.Popen)[name]))


def _await_turn(command: Command) -> None:
    command.view.scratch.refresh()
    if command.view.peers is not None:
        command.view.peers.await_turn()


class _Process:
    """The part of a `subprocess.Popen` that shares its results. It adds itself to the object."""

    def __init__(self, process: Any, command: Command):
        self._command, self._has_ended = command, False
        vars(process)[_COMMAND] = self
        for name in ("stdout", "stderr"):
            if (stream := vars(process)[name]) is not None:
                shared: Any = _Pipe(stream, command, name)
                if not isinstance(stream, io.RawIOBase):
                    shared = io.BufferedReader(shared, _BUFFER_BYTES)
                if isinstance(stream, io.TextIOWrapper):
                    shared = io.TextIOWrapper(shared, stream.encoding, stream.errors)
                setattr(process, name, shared)

    def call(self, process: Any, name: str, run: Function) -> Any:
        command, results = self._command, []
        if name == "send_signal":
            return run() if command.runs_here else None
        if self._has_ended and name != "communicate":
            return process.returncode

        def record() -> list[Any]:
            results.append(result := run())
            outputs = result if name == "communicate" else ()
            return [
                process.returncode,
                [one if one is None else command.pack(_bytes(one)) for one in outputs],
            ]

        _await_turn(command)
        code, outputs = command.share(name, record) or (0, [command.pack(b"")] * 2)
        if code is not None and not self._has_ended:
            self._has_ended = True
            if not command.runs_here:
                process.kill()
                process.wait()
                process.returncode = code
            command.finish()
        if results or name != "communicate":
            return [*results, code][0]
        for stream in filter(None, (process.stdin, process.stdout, process.stderr)):
            with contextlib.suppress(BrokenPipeError):
                stream.close()
        data = [command.unpack(one) if one else None for one in outputs]
        is_text = process.universal_newlines
        return tuple(
            one.decode(errors="surrogatepass") if is_text and one is not None else one for one in data
        )


def _bytes(output: str | bytes) -> bytes:
    return output.encode(errors="surrogatepass") if isinstance(output, str) else output


class _Pipe(io.RawIOBase):
    """An output of a command."""

    def __init__(self, stream: Any, command: Command, name: str):
        super().__init__()
        self._stream, self._command, self._name = stream, command, name
        self.name, self.mode = stream.fileno(), "rb"

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        if not (self._command.runs_here or thread.is_unobserved):
            self._command.fail("it reads a command's output through its descriptor")
        return self._stream.fileno()

    def readinto(self, buffer: Any) -> int | None:
        command, sizes = self._command, []

        def read() -> list[Any]:
            sizes.append(os.readv(self._stream.fileno(), [buffer]))
            return command.pack(bytes(buffer[: sizes[0]]))

        with contextlib.suppress(BlockingIOError):
            if thread.is_unobserved:
                return os.readv(self._stream.fileno(), [buffer])
            with observing(False):
                _await_turn(command)
                packed = command.share(self._name, read)
                if sizes or packed is None:
                    return sum(sizes)
                data = command.unpack(packed)
                buffer[: len(data)] = data
                return len(data)
        return None

    def close(self) -> None:
        self._stream.close()
        super().close()
