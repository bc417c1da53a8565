"""A function that returns early still does all that it says, in its order."""

import pytest
import tensorflow as tf

from tfdist_ext._src.base import compat

pytestmark = pytest.mark.quick


def traced(early):
    total = tf.Variable(1.0)

    @tf.function(autograph=False)
    def add(amount):
        if early:
            compat.return_early()
        before = total.read_value()
        total.assign_add(amount)
        after = total.read_value()
        total.assign_add(amount)  # Nothing that is returned needs it.
        return before, after, tf.IndexedSlices(amount[None], tf.constant([0]))

    return total, add.get_concrete_function(tf.TensorSpec([]))


@pytest.mark.parametrize("early", [True, False])
def test_results_wait_for_no_other_operation(early):
    total, add = traced(early)
    dense = [result for result in add.outputs if result.op.type == "Identity"][:2]
    assert [bool(result.op.control_inputs) for result in dense] == [not early, not early]
    before, after, _ = add(tf.constant(2.0))
    assert (before.numpy(), after.numpy(), total.numpy()) == (1.0, 3.0, 5.0)


def test_a_function_inside_returns_as_it_did():
    """Only the one that is being traced was asked to."""
    total = tf.Variable(0.0)

    @tf.function(autograph=False)
    def inner():
        total.assign_add(1.0)
        return total.read_value()

    @tf.function(autograph=False)
    def outer():
        compat.return_early()
        return inner()

    concrete = outer.get_concrete_function()
    assert concrete().numpy() == 1.0
    assert all(result.op.control_inputs for result in inner.get_concrete_function().outputs)
