"""Gives a task the exit code that `outcome` expects."""

from __future__ import annotations

from tfdist_ext._src.base import errors, process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.servers.reachability import to_standard_error

_LOST_PEER_ERRORS = (errors.PeerLostError, errors.ParameterServerLostError, errors.WorkersLostError)


def watch() -> None:
    """Makes uncaught errors about other tasks end this process with their own exit codes."""
    process_exit.observe_system_exit()
    process_exit.set_error_codes(code_of)


def code_of(error: BaseException) -> int | None:
    """Returns the exit code for an error about another task, and None for any other error."""
    if isinstance(error, _LOST_PEER_ERRORS):
        return _lost_peer_code()
    return outcome.PEER_NEVER_STARTED if isinstance(error, errors.StartupTimeoutError) else None


def report_lost_peer(peer: str) -> int:
    """Reports that this process exits in order to restart together with a lost peer, and returns the exit code."""
    status = _lost_peer_code()
    to_standard_error(
        f"{peer} failed before the end of its program. Exiting with code {status}, so that all workers restart from "
        "the last checkpoint."
    )
    return status


def _lost_peer_code() -> int:
    return outcome.PEER_LOST if environment.free_restarts() < outcome.MAX_FREE_RESTARTS else 1
