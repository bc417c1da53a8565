"""Keras' own tests of losses and of compiled losses, under two replicas: those that fail have a known reason."""

from tests.conformance.peers.__main__ import compared
from tests.conformance.peers.known import reason_of


def test_what_fails_without_a_known_reason_is_wrong():
    expected = {"a": ("passed", ""), "b": ("failed", "no jax"), "c": ("passed", ""), "d": ("passed", "")}
    results = {
        "a": ("passed", ""),
        "b": ("failed", "no jax"),
        "c": ("failed", "1 != 2"),
        "d": ("skipped", "why"),
    }
    counts, unknown = compared("mirrored", results, expected)
    assert counts == {"passed": 1, "fails on one device too": 1, "wrong": 1, "skipped": 1}
    assert unknown == {"c": "1 != 2"}


def test_outside_of_a_scope_every_changed_outcome_is_wrong():
    passed, failed = ("passed", ""), ("failed", "The model was created outside the scope")
    expected = {"::a": passed, "::b": failed, "::c": passed, "::d": passed, "::e": passed, "::f": failed}
    results = {"::a": passed, "::b": failed, "::c": failed, "::d": ("skipped", "why"), "::f": passed}
    counts, changed = compared("outside", results, expected)
    assert counts == {"passed": 1, "failed": 1, "wrong": 4}
    assert list(changed) == ["::c", "::d", "::e", "::f"]


def test_a_reason_holds_at_its_place():
    test, words = "OptimizerSparseTest::test_sparse_gradients", "AssertionError: False != True"
    assert "optimizer's methods" in reason_of("parameter_servers", test, words)
    assert "mirrored variable" in reason_of("mirrored", test, words)
    assert reason_of("outside", test, words) is None
