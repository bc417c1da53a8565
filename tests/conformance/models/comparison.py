"""Compares a distributed float32 run with the single-device run.

The runs sum in different orders. A float32 sum of 10^4 to 10^5 terms is accurate to about 3e-5 (the square root of
the count times 1.2e-7), which bounds the logs. Gradients also cancel and compound over six steps, so weights get
1e-3 of their change. Weighting the two parts of the partial batch equally would be an error of 1e-1 in that step.
"""

import numpy as np

WEIGHT_TOLERANCE, LOG_TOLERANCE = 1e-3, 1e-4


def assert_equal_runs(found: dict, expected: dict) -> None:
    """Asserts that weights, optimizer state and logs agree."""
    changes = [
        np.abs(a - b).max() for a, b in zip(expected["weights"], expected["early_weights"], strict=True)
    ]
    assert max(changes) > 1e-3, "The program does not train."
    for index, (weight, right, change) in enumerate(
        zip(found["weights"], expected["weights"], changes, strict=True)
    ):
        # A gradient that cancels to zero keeps the rounding of its terms, and each step rounds the weight itself.
        tolerance = WEIGHT_TOLERANCE * max(change, 0.01 * max(changes))
        np.testing.assert_allclose(
            weight, right, 6 * np.finfo("float32").eps, tolerance, equal_nan=False, err_msg=f"weight {index}"
        )
    # Adam's updates hide a wrong scale of the gradients, but its moments do not.
    np.testing.assert_allclose(found["optimizer_norm"], expected["optimizer_norm"], WEIGHT_TOLERANCE)
    assert found["logs"].keys() == expected["logs"].keys()
    for key, right in expected["logs"].items():
        np.testing.assert_allclose(
            found["logs"][key], right, LOG_TOLERANCE, 1e-6, equal_nan=False, err_msg=key
        )
