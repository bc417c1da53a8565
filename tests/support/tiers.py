"""Assigns every test to one tier: `quick` (the README's command), `ci` (`.ci/run`) or `full` (`.ci/full`)."""

from collections.abc import Collection, Iterable

import pytest

TIERS = ("quick", "ci", "full")
# Unmarked tests are `quick` in this folder and `ci` in all others.
QUICK_FOLDER = "tests/architecture/"


def tier_of(item: pytest.Item) -> str:
    """Returns a test's tier. Its own marks override its module's, and the latest of its tiers wins."""
    tier = "quick" if item.nodeid.startswith(QUICK_FOLDER) else "ci"
    for node in item.listchain():
        if marked := [mark.name for mark in node.own_markers if mark.name in TIERS]:
            tier = max(marked, key=TIERS.index)
    if tier == "ci" and (chosen := item.get_closest_marker("ci_cases")):
        return "ci" if item.callspec.id in chosen.args else "full"
    return tier


def check_ci_cases(items: Iterable[pytest.Item]) -> None:
    """Raises if `ci_cases` names a case that is not in the `ci` tier, for example after a rename."""
    named, found = set(), set()
    for item in items:
        if chosen := item.get_closest_marker("ci_cases"):
            function = item.nodeid.partition("[")[0]
            named.update(f"{function}[{case}]" for case in chosen.args)
            if tier_of(item) == "ci":
                found.add(item.nodeid)
    if unknown := sorted(named - found):
        raise pytest.UsageError(f"`ci_cases` names cases that do not exist or are in another tier: {unknown}")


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
