"""How does this process run operations on other tasks? Here: without waiting for those that hang."""

import threading

import pytest
import tensorflow as tf

from tfdist_ext._src.base import compat

pytestmark = pytest.mark.quick


def test_an_own_executor_does_not_wait_for_what_others_have_begun():
    """What a stopped task has not answered yet stands in the executor that threads share."""
    answers, begun = threading.Event(), threading.Event()

    def hang():
        begun.set()
        return answers.wait(30)

    compat.register_python_function("hangs", hang)
    tf.config.experimental.set_synchronous_execution(False)
    try:
        (result,) = tf.raw_ops.PyFunc(input=[], token="hangs", Tout=[tf.bool])
        assert begun.wait(30)
        with compat.own_executor():
            assert float(tf.constant(2.0) * 3.0) == 6.0
        # Left before the other has its answer: it would be False after 30 seconds.
        answers.set()
        assert bool(result)
    finally:
        tf.config.experimental.set_synchronous_execution(True)
