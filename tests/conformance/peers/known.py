"""Which of Keras' own tests cannot pass under a strategy, and why?"""

# Place or None for both, a part of the test's name, a part of its error, the reason.
KNOWN = (
    (None, "::", "was created outside the scope", "It creates its model outside the scope, which is an error."),
    (None, "CircleTest", "pop from empty list", "It clears Keras' session, and with it TensorFlow's scopes."),
    (
        "mirrored",
        "OptimizerSparseTest",
        "False != True",
        "It watches the methods of TensorFlow's variable class, which a mirrored variable is not.",
    ),
    *(
        (
            place,
            *words,
            "It watches the optimizer's methods, and the touched rows are updated by another object.",
        )
        for place, *words in (
            (None, "test_fit_sparse", "False is not true"),
            ("parameter_servers", "OptimizerSparseTest", "False != True"),
        )
    ),
    (
        None,
        "test_swap_ema_weights_with_tf_distribute",
        "Mixing different tf.distribute.Strategy",
        "It creates a stock strategy inside the scope.",
    ),
)  # fmt: skip


def reason_of(place, name, words):
    """Returns why a test of Keras fails at a place, or None where nobody knows."""
    for where, part, error, reason in KNOWN:
        if where in (None, place) and part in name and error in words:
            return reason
    return None
