"""How does a test make one of its processes send at a known rate, without touching the network of the machine?"""

import contextlib
import select
import socket
import threading
import time

_CHUNK = 64 * 1024


class SlowLink:
    """A port behind which another one answers, slowly.

    What the others send to it passes as it comes: they notice a process whose own sending is slow.

    Args:
        port: Port of this machine, on which somebody will listen.
        megabytes: Megabytes a second that come out of it, all connections together.

    Attributes:
        port: The port to give to others.
    """

    def __init__(self, port, megabytes):
        self._behind, self._rate = port, 1e6 * megabytes
        self._lock, self._free_at, self._sockets = threading.Lock(), 0.0, []
        self.port = 0
        self.open()

    def open(self):
        """Listens, again at the same port after `close`."""
        self._listening = socket.create_server(("127.0.0.1", self.port))
        self.port = self._listening.getsockname()[1]
        self._start(self._accept)

    def _start(self, function, *arguments):
        threading.Thread(target=function, args=arguments, daemon=True).start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                caller, _ = self._listening.accept()
                try:
                    answers = socket.create_connection(("127.0.0.1", self._behind))
                except OSError:
                    caller.close()  # Nobody listens yet, and the caller learns it as it would there.
                    continue
                for end in (caller, answers):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._sockets.append(end)
                self._start(self._pass_on, caller, answers, False)
                self._start(self._pass_on, answers, caller, True)

    def _pass_on(self, source, target, is_slow):
        with contextlib.suppress(OSError):
            while True:
                # Of what has come meanwhile a part is due already: a busy machine wakes threads late.
                has_come = bool(select.select([source], [], [], 0)[0])
                if not (chunk := source.recv(_CHUNK)):
                    break
                if is_slow:
                    time.sleep(max(0.0, self._delay(len(chunk), has_come)))
                target.sendall(chunk)
        for end in (source, target):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def _delay(self, num_bytes, has_come):
        """Returns how long these bytes must wait: until all before them, and they themselves, are through."""
        with self._lock:
            now = time.monotonic()
            self._free_at = (self._free_at if has_come else max(now, self._free_at)) + num_bytes / self._rate
            return self._free_at - now

    def close(self):
        """Cuts it."""
        for opened in (self._listening, *self._sockets):
            with contextlib.suppress(OSError):
                opened.shutdown(socket.SHUT_RDWR)
            opened.close()
