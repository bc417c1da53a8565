"""Assignments that a worker computed on old values have the effect that they have on one device."""

import numpy as np
import pytest

from tests.parameter_server.in_process import stale_state_programs as programs

pytestmark = pytest.mark.processes
_COMMON = ["normalization", "averages", "accumulated", "sums"]
_STATIC = [*_COMMON, "variants", "nonlinear", "counters"]
_POLICIES = [
    "asynchronous",
    "bounded 0",
    "bounded 4",
    "bounded 1, drop",
    "merged 4",
    "clock 3",
    "synchronous",
]


def assert_same(actual, expected, tolerance=1e-11):
    assert actual
    for index, (one, other) in enumerate(zip(actual, expected, strict=True)):
        np.testing.assert_allclose(one, other, rtol=tolerance, equal_nan=False, err_msg=f"Variable {index}")


@pytest.mark.full
@pytest.mark.parametrize("names", [_COMMON, [*_STATIC, "dynamic shapes"]])
def test_64_pushes_of_one_version_equal_one_device(chief, names):
    actual, expected, warnings = chief(programs.scripted, names=names)
    assert warnings == []
    assert_same(actual, expected)


@pytest.mark.full
@pytest.mark.parametrize(
    "options", [{"is_static": True}, {"jit_compile": True}, {"way": "joined", "size": 5}]
)
def test_64_pushes_with_options(chief, options):
    assert_same(*chief(programs.scripted, names=_STATIC, **options)[:2])


@pytest.mark.full
def test_64_pushes_in_lower_precision(chief):
    assert_same(*chief(programs.scripted, names=[*_STATIC, "mixed precision"], dtype="float32")[:2], 1e-5)


@pytest.mark.full
@pytest.mark.parametrize("case", ["round 2", "round 8", "merged 4"])
def test_stale_pushes_of_one_update_equal_one_large_batch(chief, case):
    way, size = case.split()
    names = ["averages", "sums", *["accumulated"] * (way == "round")]
    assert_same(*chief(programs.scripted, names=names, way=way, size=int(size))[:2])


@pytest.mark.full
@pytest.mark.parametrize("steps", [1, 5])
@pytest.mark.parametrize("policy", [*_POLICIES, "one backup", "one backup, stale by 2"])
def test_fit_under_every_policy(chief_of_four, policy, steps):
    assert_same(
        *chief_of_four(programs.fitted, names=["normalization"], policy=policy, steps_per_execution=steps)
    )


@pytest.mark.full
@pytest.mark.parametrize(
    ("names", "policy", "options"),
    [
        (["variants", "nonlinear", "accumulated"], "asynchronous", {"steps_per_execution": 5}),
        (["nonlinear", "accumulated"], "merged 4", {"steps_per_execution": 5}),
        (["variants"], "one backup, stale by 2", {"steps_per_execution": 5}),
        (["averages"], "asynchronous", {"push_every_steps": 5, "fetch_every_steps": 5, "local_steps": True}),
        (["averages"], "asynchronous", {"transfer_dtype": "bfloat16"}),
        (["averages"], "bounded 0", {"transfer_dtype": "bfloat16"}),
        (["averages"], "synchronous", {"transfer_dtype": "bfloat16"}),
        (["serial"], "asynchronous", {}),
    ],
)
def test_fit_on_two_servers(chief, names, policy, options):
    assert_same(*chief(programs.fitted, names=names, policy=policy, **options))


@pytest.mark.full
def test_evaluation_that_assigns(chief):
    assert_same(*chief(programs.evaluated))


@pytest.mark.full
def test_a_teacher_in_a_custom_loop(chief):
    np.testing.assert_array_equal(chief(programs.scheduled), 1 - 0.5**12)


def test_a_moving_average_in_a_plain_variable_is_reported(chief):
    (warning,) = (one for one in chief(programs.written_directly) if "overshoot" in one)
    assert "adds to average:0 a change" in warning
