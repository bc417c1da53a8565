"""Publishes training events to subscribers.

Parts of the package emit small named events; diagnostics and tests subscribe. Listeners run on the emitting
thread, and their exceptions are logged instead of propagated.
"""

from tfdist_ext._src.base.events import emit, subscribe, unsubscribe

__all__ = ["emit", "subscribe", "unsubscribe"]
