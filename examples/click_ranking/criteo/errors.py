"""Reports damaged click logs with one message, whether Python or a TensorFlow operation finds the damage."""

import codecs
import re

import tensorflow as tf

_PREFIX = "Cannot read "
_ASSERTION = re.compile(rf"assertion failed: \[({_PREFIX}.*?\.)\]")


class ClickLogError(ValueError):
    """A file cannot be read. The message has the location, then the cause and the fix."""

    def __init__(self, location: str, problem: str) -> None:
        super().__init__(location, problem)

    def __str__(self) -> str:
        return _PREFIX + ": ".join(self.args)


def check(is_valid: tf.Tensor, location: tf.Tensor, problem: tf.Tensor) -> tf.Operation:
    """Returns an operation that raises `InvalidArgumentError` with the message of a `ClickLogError`."""
    return tf.debugging.Assert(is_valid, [tf.strings.join([_PREFIX, location, ": ", problem])])


def message_of(error: BaseException | None) -> str | None:
    """Returns the message about a damaged file that caused `error`, or None if it has another cause."""
    while error is not None:
        # `tfdist_ext.data.parquet` starts its messages with the same words.
        if isinstance(error, ValueError) and str(error).startswith(_PREFIX):
            return str(error)
        # An operation's error keeps only its text, also across tasks. TensorFlow escapes it as a C string.
        if match := _ASSERTION.search(str(error)):
            raw = codecs.decode(match[1].encode(), "unicode_escape").encode("latin-1")
            return re.sub(r"[\0-\x1f]", "?", raw.decode(errors="replace"))
        error = error.__cause__ or error.__context__
    return None
