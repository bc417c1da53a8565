"""How is one task started, read, signalled and buried?"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import os
import re
import select
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Protocol

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.cluster.environment import INPUT_RECORD
from tfdist_ext._src.tools.launch.forks.servers import ForkServers
from tfdist_ext._src.tools.launch.supervision import guard as guard_lib
from tfdist_ext._src.tools.launch.supervision import native_logs
from tfdist_ext._src.tools.launch.supervision.output import LineAssembler, Printer

if operating_system.IS_POSIX:
    import termios

NUM_LAST_LINES = 20
_PROGRESS_SECONDS = 10.0
_READ_BYTES = 65_536
_MAX_READS = 64
# How long the rest of a log record may take; a pseudoterminal delivers it in pieces.
_RECORD_SECONDS = 0.02
_RECORD = re.compile(f"{native_logs.HEADER}|InitializeLog".encode())


@dataclasses.dataclass(frozen=True)
class Attachment:
    """Connects a task to a reader of bytes instead of lines.

    Attributes:
        take: Called with a descriptor, 1 or 2, and its bytes, which are empty at the end. False closes that stream.
        input_record: The descriptor of a file that all tasks inherit; see `tools/scripts/standard_input.py`.
        reads_input: Whether the task inherits standard input.
        is_merged: Whether standard output shares the channel of standard error.
        terminals: The descriptors that are pseudoterminals, of the size of the launcher's own.
        terminal_size: Their rows and columns, if the launcher runs on another host.
    """

    take: Callable[[int, bytes], bool]
    input_record: int
    reads_input: bool = False
    is_merged: bool = False
    terminals: Collection[int] = ()
    terminal_size: tuple[int, int] | None = None


class Log(Protocol):
    """Keeps everything that a task writes."""

    def write(self, data: bytes) -> None:
        """Appends bytes of either stream."""

    def close(self) -> None:
        """Ends the log."""


class RunningTask(Protocol):
    """A task that was started, wherever it runs."""

    def send_signal(self, signum: int) -> None:
        """Sends a signal to the task and all its children; does nothing if it has ended."""

    def join_output(self, timeout_seconds: float) -> None:
        """Waits until everything that the task wrote has been printed, or for so long."""


class Guard:
    """The process that kills the tasks if the launcher is killed; see guard.py."""

    def __init__(self, scratch_dir: os.PathLike[str] | None = None):
        # Isolated and without site: it starts in some 15 ms and can import nothing of the user's.
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", guard_lib.__file__, *([scratch_dir] if scratch_dir else [])],
            stdin=subprocess.PIPE,
            start_new_session=True,
            text=True,
        )
        assert self._process.stdin is not None
        self._stdin = self._process.stdin
        # Held for a whole line: each child's thread writes to the guard.
        self._lock = threading.Lock()

    def tell(self, change: str, pid: int) -> None:
        """Tells the guard that a task started (`"+"`) or ended (`"-"`).

        Args:
            change: `"+"` or `"-"`.
            pid: Its process, which is its process group too.
        """
        with self._lock:
            try:
                self._stdin.write(f"{change}{pid}\n")
                self._stdin.flush()
            except BrokenPipeError:
                return  # Somebody killed the guard; the job goes on without it.

    def close(self) -> None:
        """Ends the guard."""
        self._process.communicate()


class Child:
    """One running task: a process in a session of its own, and the threads that read and await it.

    Attributes:
        name: Its name, for instance `"worker:0"`.
        pid: Its process and process group.
        last_lines: The last lines that it wrote, of both streams.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        environment: Mapping[str, str],
        *,
        printers: tuple[Printer, Printer],
        log_file: Log | None,
        guard: Guard,
        on_exit: Callable[[int], None],
        cpus: Collection[int] | None = None,
        attachment: Attachment | None = None,
        forks: ForkServers | None = None,
    ):
        self.last_lines: collections.deque[str] = collections.deque(maxlen=NUM_LAST_LINES)
        self.name = name
        # Held while a signal is sent, or the end taken note of: afterwards the number may be another process'.
        self._lock = threading.Lock()
        self._ended = False
        self._guard = guard
        if attachment is not None:
            role = "record" if attachment.reads_input else "replay"
            environment = {**environment, INPUT_RECORD: f"{role}:{attachment.input_record}"}
        command, inherited = (command, []) if forks is None else forks.adapt(command, environment)
        readers, writers = {}, {}
        with contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs, _running_on(cpus):
            for descriptor in (2,) if attachment and attachment.is_merged else (1, 2):
                is_terminal = attachment is not None and descriptor in attachment.terminals
                readers[descriptor], writers[descriptor] = _open_channel(descriptor, is_terminal)
                ours.callback(os.close, readers[descriptor])
                theirs.callback(os.close, writers[descriptor])
                if attachment and attachment.terminal_size and os.isatty(readers[descriptor]):
                    termios.tcsetwinsize(readers[descriptor], attachment.terminal_size)
            # A session of its own: Ctrl-C in the terminal reaches the launcher alone, which passes it on once.
            self._process = subprocess.Popen(
                command,
                env=environment,
                stdin=None if attachment and attachment.reads_input else subprocess.DEVNULL,
                stdout=writers.get(1, writers[2]),
                stderr=writers[2],
                pass_fds=[*inherited, attachment.input_record] if attachment else inherited,
                start_new_session=True,
            )
            ours.pop_all()
        noise = {1: None, 2: native_logs.noise_pattern(environment)}
        streams = [
            _Stream(
                self, descriptor, reader, printers[descriptor - 1], log_file, noise[descriptor], attachment
            )
            for descriptor, reader in readers.items()
        ]
        self.pid = self._process.pid
        guard.tell("+", self.pid)
        self._reader = threading.Thread(target=self._read, args=(streams, log_file), daemon=True)
        self._reader.start()
        threading.Thread(target=self._await, args=(on_exit,), daemon=True).start()

    def send_signal(self, signum: int) -> None:
        """Sends a signal to the task and all its children; does nothing if it has ended.

        Args:
            signum: The signal.
        """
        with self._lock:
            if not self._ended:
                _signal_group(self.pid, signum)

    def join_output(self, timeout_seconds: float) -> None:
        """Waits until everything that the task wrote has been printed.

        Args:
            timeout_seconds: How long at most; a process that moved to another group may hold the pipes open.
        """
        self._reader.join(timeout_seconds)

    def _await(self, on_exit: Callable[[int], None]) -> None:
        # What a dead task leaves behind (a data loader, the script under a shell) would hold its port and its
        # pipes. Not reaped yet, the dead process still owns its number: nobody else's group can be hit.
        os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT)
        with self._lock:
            _signal_group(self.pid, signal.SIGKILL)
            code = self._process.wait()
            self._ended = True
        self._guard.tell("-", self.pid)
        on_exit(code)

    def _read(self, streams: Sequence[_Stream], log: Log | None) -> None:
        try:
            with selectors.DefaultSelector() as selector:
                for stream in streams:
                    selector.register(stream.reader, selectors.EVENT_READ, stream)
                while selector.get_map():
                    for key, _ in selector.select():
                        if not key.data.read_some():
                            selector.unregister(key.fd)
                            os.close(key.fd)
        finally:
            if log:
                log.close()

    def show(self, printer: Printer, lines: list[str]) -> None:
        """Prints lines of the task and remembers them.

        Args:
            printer: Prints the lines of all children, each with the task's name.
            lines: Text without line ends.
        """
        self.last_lines.extend(lines)
        printer.write(self.name, lines)


@dataclasses.dataclass
class _Stream:
    """Standard output or standard error of a child."""

    _child: Child
    _descriptor: int
    reader: int
    _printer: Printer
    _log: Log | None
    _noise: re.Pattern[bytes] | None
    _attachment: Attachment | None
    _assembler: LineAssembler = dataclasses.field(default_factory=LineAssembler)
    _shown_at: float = dataclasses.field(default_factory=time.monotonic)

    def read_some(self) -> bool:
        """Reads what is there; False at the end."""
        data = self._read_records()
        if self._log is not None:
            self._log.write(data)
        if data and self._noise and not (data := self._noise.sub(b"", data)):
            return True
        if self._attachment is not None:
            if self._descriptor in self._attachment.terminals:
                _copy_size(self._descriptor, self.reader)
            return self._attachment.take(self._descriptor, data) and bool(data)
        lines = self._assembler.feed(data) if data else self._assembler.finish()
        self._child.show(self._printer, lines)
        self._show_progress_bar(bool(lines))
        return bool(data)

    def _read_records(self) -> bytes:
        """Reads until the writer pauses, so that no log record is cut in two."""
        pieces, seconds = [], 0.0
        poll = select.poll()
        poll.register(self.reader, select.POLLIN)
        # A pseudoterminal reports its end as an error.
        with contextlib.suppress(OSError):
            while piece := os.read(self.reader, _READ_BYTES):
                pieces.append(piece)
                seconds = _RECORD_SECONDS if _RECORD.search(piece) else seconds
                if len(pieces) == _MAX_READS or not poll.poll(seconds * 1000):
                    break
        return b"".join(pieces)

    def _show_progress_bar(self, has_lines: bool) -> None:
        """Shows a long-lived progress bar now and then, so that a long epoch is not silent."""
        now = time.monotonic()
        if has_lines:
            self._shown_at = now
        state = self._assembler.state_of_progress_bar()
        if state and now - self._shown_at >= _PROGRESS_SECONDS:
            self._shown_at = now
            self._printer.write(self._child.name, [state])


def _open_channel(descriptor: int, is_terminal: bool) -> tuple[int, int]:
    """Returns the reading and the writing end of a pseudoterminal if one is wanted and available, else of a pipe."""
    if is_terminal:
        with contextlib.suppress(OSError):
            reader, writer = os.openpty()
            # The user's terminal translates the line ends.
            modes = termios.tcgetattr(writer)
            modes[1] &= ~termios.OPOST
            termios.tcsetattr(writer, termios.TCSANOW, modes)
            _copy_size(descriptor, reader)
            return reader, writer
    return os.pipe()


def _copy_size(source: int, target: int) -> None:
    with contextlib.suppress(termios.error):
        termios.tcsetwinsize(target, termios.tcgetwinsize(source))


@contextlib.contextmanager
def _running_on(cpus: Collection[int] | None) -> Iterator[None]:
    """Pins the calling thread, so that a process that it starts is pinned before it creates any thread."""
    with contextlib.ExitStack() as stack:
        if cpus is not None:
            with contextlib.suppress(OSError):  # Some sandboxes forbid it.
                before = os.sched_getaffinity(0)
                os.sched_setaffinity(0, cpus)
                stack.callback(os.sched_setaffinity, 0, before)
        yield


def _signal_group(group: int, signum: int) -> None:
    try:
        os.killpg(group, signum)
    except (ProcessLookupError, PermissionError):
        return  # The group is empty, or on some systems holds only the dead leader.
