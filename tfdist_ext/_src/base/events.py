"""Implements `tfdist_ext.events`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any

Listener = Callable[[str, Mapping[str, Any]], None]

# Held while listeners come or go, not while they are called: they may subscribe in turn.
_lock = threading.Lock()
# A tuple that is replaced, never changed: emit reads it without the lock.
_listeners: tuple[Listener, ...] = ()


def subscribe(listener: Listener) -> Listener:
    """Calls `listener` for every event from now on.

    Args:
        listener: Called as `listener(name, fields)` on the thread that emits; it should return at once. A
            listener that is subscribed already is not called twice.

    Returns:
        The same `listener`, so that this function can decorate it.

    Example:
        >>> seen = []
        >>> listener = subscribe(lambda name, fields: seen.append((name, dict(fields))))
        >>> emit("worker_returned", task="worker:1")
        >>> unsubscribe(listener)
        >>> seen
        [('worker_returned', {'task': 'worker:1'})]
    """
    global _listeners
    with _lock:
        if listener not in _listeners:
            _listeners = (*_listeners, listener)
    return listener


def unsubscribe(listener: Listener) -> None:
    """Stops calling `listener`; does nothing if it is not subscribed.

    Args:
        listener: What was given to `subscribe`.
    """
    global _listeners
    with _lock:
        _listeners = tuple(other for other in _listeners if other != listener)


def emit(name: str, /, **fields: Any) -> None:
    """Sends an event to every listener.

    Args:
        name: What happened, in the past tense where there is one, for instance `"worker_lost"`.
        **fields: The event's data; listeners must not change them.
    """
    for listener in _listeners:
        try:
            listener(name, fields)
        except Exception:
            # Imported here: the stream itself costs nothing while nobody fails.
            from absl import logging

            logging.exception("A listener of the event %r failed; training continues.", name)
