"""Errors that TensorFlow itself raises here are told apart; others in tests/parameter_server/jobs."""

import pytest
import tensorflow as tf

from tfdist_ext._src.base import compat

pytestmark = pytest.mark.quick


def raised(function):
    with pytest.raises(Exception) as caught:
        function()
    return caught.value


def meet_in_a_branch():
    """Has replicas of stock's strategy meet inside `tf.cond`."""
    strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"])

    def meet():
        return tf.distribute.get_replica_context().merge_call(lambda strategy: tf.constant(1.0))

    def step(condition):
        return tf.cond(condition, meet, lambda: tf.constant(0.0))

    tf.function(lambda condition: strategy.run(step, args=(condition,)))(tf.constant(True))


def read(dataset):
    @tf.function
    def first(iterator):
        return next(iterator)

    return lambda: first(iter(dataset))


NOT_A_NUMBER = tf.data.Dataset.from_tensors(float("nan")).map(
    lambda x: tf.debugging.check_numerics(x, "a bad row")
)


def test_replicas_that_cannot_meet():
    assert compat.lacks_merge_call(raised(meet_in_a_branch))
    assert not compat.lacks_merge_call(RuntimeError("something else"))
    assert not compat.lacks_merge_call(None)


def test_a_step_whose_input_failed():
    error = raised(read(NOT_A_NUMBER))
    assert compat.is_of_input(error)
    assert not compat.is_unreachable(error) and not compat.has_forgotten(error)

    @tf.function
    def check(value):
        return tf.debugging.check_numerics(value, "a bad loss")

    assert not compat.is_of_input(raised(lambda: check(tf.constant(float("nan")))))


def test_the_line_that_says_what_went_wrong():
    def fail(value):
        raise ValueError(f"{value} is no label")

    data = tf.data.Dataset.from_tensors(3).map(lambda x: tf.py_function(fail, [x], tf.int32))
    error = raised(read(data))
    assert compat.cause_in(error.message).startswith("ValueError: ")
    assert compat.cause_in(error.message).endswith("3 is no label")
    assert compat.cause_in("") == "unknown"
    assert "\n" not in compat.first_line(error) and len(compat.first_line(error)) <= 200
