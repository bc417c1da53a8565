"""Separates real differences between two steps from rounding errors."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

import numpy as np

# By kind, such as "variable" or "log", and a key that is the same for both steps.
Values = dict[tuple[str, str], np.ndarray]

# About the square root of the machine epsilon. Keras computes some float64 operations in float32.
_RELATIVE_TOLERANCES = {"bfloat16": 1e-1, "float16": 3e-2, "float32": 3e-4, "float64": 1e-6}
_EPSILONS = {"bfloat16": 2.0**-7, "float16": 2.0**-10, "float32": 2.0**-23, "float64": 2.0**-52}
_ROUNDING_UNITS = 4
# A few perturbed runs underestimate the tail of the rounding error.
_NOISE_FACTOR = 8
# The rounding error of a scalar takes few distinct values, so several runs can agree by chance.
_MAX_PERTURBED_RUNS = 16
_RUNS_TO_CONFIRM_A_LOSS = 3

# The expected value, the actual value and the tolerance of each entry that differs.
Mismatches = dict[tuple[str, str], tuple[float, float, float]]


def default_tolerance(dtypes: Collection[str]) -> float:
    """Returns the relative tolerance for the least precise of some dtypes."""
    return max(_RELATIVE_TOLERANCES.get(dtype, 0.0) for dtype in dtypes)


def perturbed(value: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Returns an array with random changes in the last bits."""
    size = _ROUNDING_UNITS * _EPSILONS.get(value.dtype.name, 0.0)
    return (
        np.asarray(value * (1 + generator.uniform(-size, size, value.shape)), value.dtype) if size else value
    )


def mismatches(
    before: Values,
    expected: Values,
    actual: Values,
    rtol: float,
    noise: Mapping[tuple[str, str], float] | None = None,
) -> Mismatches:
    """Returns the entries that differ by more than rounding.

    Args:
        before: The variables before the step. The tolerance is relative to their change, which can be tiny.
        expected: The single-device results.
        actual: The results to check.
        rtol: The relative tolerance.
        noise: How far `perturbed` weights move each single-device result. It is large where rounding is amplified,
            as it is by Adam for a gradient that is mathematically zero.
    """
    found = {}
    for key, value in expected.items():
        if key not in actual or actual[key].shape != value.shape:
            found[key] = (np.nan, np.nan, 0.0)
            continue
        wanted, got = value.astype(np.float64), actual[key].astype(np.float64)
        with np.errstate(invalid="ignore"):
            tolerance = 0.0
            if value.dtype.name in _EPSILONS:
                tolerance = (
                    rtol * _largest(wanted - before.get(key, 0.0))
                    + _ROUNDING_UNITS * _EPSILONS[value.dtype.name] * _largest(wanted)
                    + _NOISE_FACTOR * (noise or {}).get(key, 0.0)
                )
            # A metric can be undefined for one batch, whereas NaN weights make the comparison meaningless.
            is_undefined = np.isnan(wanted) & np.isnan(got) & (key[0] == "log")
            error = np.where((wanted == got) | is_undefined, 0.0, np.abs(wanted - got))
        if not np.all(error <= tolerance):
            worst = int(np.argmax(error))
            found[key] = (float(wanted.flat[worst]), float(got.flat[worst]), tolerance)
    return found


def confirmed(
    before: Values,
    expected: Values,
    actual: Values,
    rtol: float,
    repeat: Callable[[np.random.Generator | None], Values],
    noise: Mapping[tuple[str, str], float] | None = None,
) -> tuple[Mismatches, bool]:
    """Returns the `mismatches` that amplified rounding does not explain, and whether the step is not repeatable.

    Args:
        before: See `mismatches`.
        expected: See `mismatches`.
        actual: See `mismatches`.
        rtol: See `mismatches`.
        repeat: Computes `expected` again, with `perturbed` weights if it receives a generator.
        noise: The noise that is known in advance.
    """
    noise = dict(noise or {})
    if not (found := mismatches(before, expected, actual, rtol, noise)):
        return found, False
    if mismatches(before, expected, repeat(None), rtol, noise):
        return found, True  # Perturbed runs would mistake this randomness for rounding.
    generator = np.random.default_rng(0)
    for number in range(1, _MAX_PERTURBED_RUNS + 1):
        result = repeat(generator)
        noise |= {key: max(noise.get(key, 0.0), distance(expected[key], result[key])) for key in found}
        found = mismatches(before, expected, actual, rtol, noise)
        if not found or (("log", "loss") in found and number >= _RUNS_TO_CONFIRM_A_LOSS):
            break
    return found, False


def distance(first: np.ndarray, second: np.ndarray) -> float:
    """Returns the largest finite absolute difference between two arrays."""
    return _largest(first.astype(np.float64) - second.astype(np.float64))


def _largest(array: np.ndarray) -> float:
    return float(np.max(np.abs(array), where=np.isfinite(array), initial=0.0))
