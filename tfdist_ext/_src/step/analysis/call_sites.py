"""Identifies the same call in the analyzed trace of a step and in the trace that runs."""

from __future__ import annotations

import collections
import contextlib
import inspect
import threading
from collections.abc import Callable, Hashable, Iterator
from types import CodeType
from typing import NamedTuple, TypeVar

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.analysis.verdict import Verdict

_Function = TypeVar("_Function", bound=Callable[..., object])
_forwarding: set[CodeType] = set()
_interceptors: dict[tuple[str, ...], Callable[..., object]] = {}


class TraceMismatch(Exception):  # noqa: N818 - a signal between two traces, not an error
    """The step made other calls than when it was analyzed."""


class Site(NamedTuple):
    """A call: the enclosing site, the kind or source line of the call, and how many such calls preceded it."""

    parent: Hashable
    location: Hashable
    occurrence: int


class CallSites:
    """Numbers the calls of one trace.

    Attributes:
        verdict: What to do at each site.
        counts: Calls so far, by parent and location.
    """

    def __init__(self, verdict: Verdict):
        self.verdict = verdict
        self.counts: collections.Counter[Hashable] = collections.Counter()
        self._graph = tf.compat.v1.get_default_graph()
        self._parent: Site | None = None

    def next(self, location: Hashable) -> Site | None:
        """Returns the site of a call; None inside a branch, loop or function, where replicas cannot communicate."""
        if location is None or tf.compat.v1.get_default_graph() is not self._graph:
            return None
        self.counts[self._parent, location] += 1
        return Site(self._parent, location, self.counts[self._parent, location] - 1)

    def is_inside(self, location: Hashable) -> bool:
        """Returns whether the innermost `inside` is for a location."""
        return self._parent is not None and self._parent.location == location

    @contextlib.contextmanager
    def inside(self, location: Hashable) -> Iterator[Site | None]:
        """Yields the site of a call whose inner calls are numbered separately."""
        outer, self._parent = self._parent, self.next(location)
        try:
            yield self._parent
        finally:
            self._parent = outer


class _Active(threading.local):
    sites: CallSites | None = None


_active = _Active()


def current() -> CallSites | None:
    """Returns the call sites of the step that this thread is tracing."""
    return _active.sites


def verdict() -> Verdict:
    """Returns the verdict that this thread follows."""
    return Verdict() if _active.sites is None else _active.sites.verdict


def inside(location: Hashable) -> contextlib.AbstractContextManager[Site | None]:
    """Like `CallSites.inside`, for the current step if there is one."""
    return contextlib.nullcontext() if _active.sites is None else _active.sites.inside(location)


@contextlib.contextmanager
def following(plan: Verdict | None) -> Iterator[CallSites]:
    """Applies a verdict to the calls that this thread makes; None numbers them for the analysis.

    Raises:
        TraceMismatch: The calls that the verdict refers to were not made as analyzed.
    """
    outer, sites = _active.sites, CallSites(plan or Verdict())
    _active.sites = sites
    try:
        with contextlib.ExitStack() as stack:
            if plan is None or plan.adjustments or plan.broadcasts:
                for names, interceptor in _interceptors.items():
                    stack.enter_context(compat.intercepting_operations(names, interceptor))
            yield sites
    finally:
        _active.sites = outer
    if any(sites.counts[location] != count for location, count in sites.verdict.counts.items()):
        raise TraceMismatch


def intercept(names: tuple[str, ...], interceptor: Callable[..., object]) -> None:
    """Has `following` pass some operations to an interceptor; see `compat.intercepting_operations`."""
    _interceptors[names] = interceptor


def forwards_user_calls(function: _Function) -> _Function:
    """Marks a function of this package whose reductions belong to its caller."""
    _forwarding.add(function.__code__)
    return function


@forwards_user_calls
def calling_line() -> Hashable:
    """Returns the source line that called into TensorFlow or `keras.ops`; None if this package did."""
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if frame.f_code not in _forwarding and not module.startswith(compat.OPERATION_MODULES):
            return None if module.startswith("tfdist_ext.") else (frame.f_code, frame.f_lineno)
        frame = frame.f_back
    return None
