"""What does an error of TensorFlow mean? Some kinds differ by their words only."""

from __future__ import annotations

import re

import tensorflow as tf

_UNREACHABLE = (
    tf.errors.UnavailableError,
    tf.errors.AbortedError,
    tf.errors.CancelledError,
    tf.errors.DeadlineExceededError,
)
# A task that was started again does not know what its predecessor did.
_FORGOT = ("context_id", "Unable to find the relevant tensor")
_SERVER = re.compile(r"remote target /job:ps/replica:\d+/task:(\d+)")
# It names the step of an input pipeline that failed so.
_INPUT_OPERATION = "IteratorGetNext"
_NODE = re.compile(r"\{\{function_node [^}]*\}\}\s*")
_CAUSE = re.compile(r"^\w*(Error|Exception|Interrupt)\w*: ")


def is_unreachable(error: BaseException) -> bool:
    """Whether a call did not come through to a task, or was cut off."""
    return isinstance(error, _UNREACHABLE)


def has_forgotten(error: BaseException) -> bool:
    """Whether a task says that it does not know what this process made on it: it was started again."""
    return isinstance(error, tf.errors.OpError) and any(word in str(error) for word in _FORGOT)


def server_that_forgot(error: BaseException) -> int | None:
    """Returns the index of the parameter server that was started again, if an error says so."""
    return server_in(error) if has_forgotten(error) else None


def server_in(error: BaseException) -> int | None:
    """Returns the index of the parameter server whose call failed, if an error names it."""
    found = _SERVER.search(str(error))
    return None if found is None else int(found.group(1))


def lacks_merge_call(error: BaseException | None) -> bool:
    """Whether replicas were to meet inside `tf.cond`, `tf.while_loop` or a nested tf.function, where they cannot."""
    return isinstance(error, RuntimeError) and "merge_call" in str(error)


def is_of_input(error: tf.errors.OpError) -> bool:
    """Whether the input pipeline of a step failed."""
    return _INPUT_OPERATION in error.message


def is_of_collective(error: tf.errors.OpError) -> bool:
    """Whether one of TensorFlow's collectives failed or was aborted."""
    return bool(re.search(r"Collective ops is aborted|Collective(Reduce|Gather)V2", error.message))


def first_line(error: BaseException) -> str:
    """Returns the beginning of what an error says."""
    return str(error).partition("\n")[0][:200]


def cause_in(message: str) -> str:
    """Returns the line of a message that says what went wrong."""
    lines = [_NODE.sub("", line).strip() for line in message.split("\n")]
    told = [line for line in lines if line and not line.startswith("Graph execution error")]
    return next((line for line in told if _CAUSE.match(line)), told[0] if told else "unknown")
