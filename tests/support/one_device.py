"""Why is a run on one device not always the run that was written, and how do tests get that one?

Without a strategy Keras passes all gradients through one `IdentityN` before it applies them. TensorFlow's graph
optimizer takes that for an order: a variable is read before the `IdentityN`, hence before each update, so it drops the
edge that holds the variable's update back until it was read. Then it splits the `IdentityN`, and nothing holds it back
any more. Where a gradient does not depend on the value of its own variable (the last kernel under a linear loss, as
that of a WGAN's critic), the backward pass may see the kernel that was just updated, and a new model now and then ends
with other weights. No node joins gradients under this package's strategies: see `test_f11_no_update_passes_a_read`.
"""

import contextlib

import tensorflow as tf


@contextlib.contextmanager
def in_written_order():
    """Keeps the edges that the graph optimizer would drop."""
    options = tf.config.optimizer.get_experimental_options()
    before = options.get("dependency_optimization", True)
    tf.config.optimizer.set_experimental_options({"dependency_optimization": False})
    try:
        yield
    finally:
        tf.config.optimizer.set_experimental_options({"dependency_optimization": before})
