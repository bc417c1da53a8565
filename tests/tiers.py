"""Assigns every test to one tier: `quick` (the README's command), `ci` (`.ci/run`) or `full` (`.ci/full`)."""

from collections.abc import Collection, Iterable

import pytest

TIERS = ("quick", "ci", "full")
# Unmarked tests are `quick` in these folders and `ci` in all others.
QUICK_FOLDERS = ("tests/unit/", "tests/architecture/", "tests/strategies/")


def tier_of(item: pytest.Item) -> str:
    """Returns a test's tier. Its own marks override its module's, and the latest of its tiers wins."""
    for node in reversed(item.listchain()):
        if marked := [mark.name for mark in node.own_markers if mark.name in TIERS]:
            return max(marked, key=TIERS.index)
    return "quick" if item.nodeid.startswith(QUICK_FOLDERS) else "ci"


def selected_tiers(config: pytest.Config) -> Collection[str]:
    """Returns the tiers that the command line asks for."""
    if tiers := config.getoption("--tier"):
        return TIERS if "all" in tiers else tiers
    targets = config.getoption("file_or_dir")
    if config.getoption("markexpr") or (targets and all("::" in target for target in targets)):
        return TIERS
    return ("quick", "ci") if targets or config.getoption("keyword") else ("quick",)


def short(chosen: Collection, cases: Iterable) -> list:
    """Returns the cases as parameters, with those that are not chosen in the `full` tier."""
    cases = list(cases)
    unknown = [case for case in chosen if case not in cases]
    assert not unknown, f"No such case: {unknown}"
    return [case if case in chosen else pytest.param(case, marks=pytest.mark.full) for case in cases]
