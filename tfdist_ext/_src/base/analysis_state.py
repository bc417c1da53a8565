"""Tells lower layers whether this thread is tracing a step in order to analyze it."""

import threading
from typing import Any


class _Active(threading.local):
    trace: Any = None


active = _Active()
