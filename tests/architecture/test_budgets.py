"""The stored durations list every test file, fit each tier's budget, and give shards of at most 40 minutes."""

import collections
import subprocess

import pytest

from tests.conformance.peers.__main__ import PLACES
from tests.conformance.places import DISTRIBUTED
from tests.support import durations, shards

pytestmark = pytest.mark.processes
# Sums over all pytest processes, as `.ci/run` records them on two idle cores. With the installation, they allow the
# README's test command about 10 minutes and `.ci/run` about 30. Make room instead of raising them.
BUDGET_SECONDS = {"quick": 800, "ci": 3400}
STORED = shards.load()
HOW_TO_LIST = "Run `pytest --tier all --store-durations FILE`, and commit tests/durations.json."


@pytest.mark.parametrize("tier", BUDGET_SECONDS)
def test_the_tier_fits_its_budget(tier):
    excess = sum(STORED[tier].values()) - BUDGET_SECONDS[tier]
    assert excess <= 0, (
        f"The {tier} tier is {excess} s over its budget. CONTRIBUTING.md explains how to make room."
    )


def test_every_file_is_listed_and_exists():
    patterns = [
        (folder, pattern) for folder in ("tests", "examples") for pattern in ("test_*.py", "*_test.py")
    ]
    paths = [path for folder, pattern in patterns for path in (shards.ROOT / folder).rglob(pattern)]
    files = {path.relative_to(shards.ROOT).as_posix() for path in paths}
    assert files == set().union(*STORED.values()), HOW_TO_LIST


def test_every_collected_file_is_listed_in_each_of_its_tiers(pytestconfig):
    collected = pytestconfig.stash[durations.COLLECTED]
    assert ("quick", "tests/architecture/test_budgets.py") in collected
    assert not [(tier, file) for tier, file in collected if file not in shards.seconds_in(STORED, tier)], (
        HOW_TO_LIST
    )


def test_the_shards_have_every_file_once_and_take_at_most_40_minutes():
    plan = shards.plan(STORED)
    assert max(shard.seconds for shard in plan) <= 40 * 60
    assert {shard.area for shard in plan} == set(shards.AREAS)
    later_part = lambda shard: any(a.startswith("--part=") and "=1/" not in a for a in shard.arguments)  # noqa: E731
    own = [shard for shard in plan if not shards.AREAS[shard.area].repeats and not later_part(shard)]
    assert sorted(file for shard in own for file in shard.files) == sorted(shards.seconds_in(STORED, "full"))
    # One run must produce the whole table of tested models.
    assert collections.Counter(shard.area for shard in plan)["models"] == 1


@pytest.mark.parametrize(("area", "places"), [("conformance", DISTRIBUTED), ("keras", PLACES)])
def test_the_shards_have_every_place_once(area, places):
    assert sum(shards.AREAS[area].places, ()) == places


def test_a_long_area_is_cut_evenly_and_a_long_file_into_parts():
    short = {f"tests/tools/scripts/test_{name}.py": 1800 for name in "abcd"}
    stored = {"full": short, shards.ESTIMATED: {"tests/tools/scripts/test_long.py": 9000}}
    plan = shards.select(shards.plan(stored), ["scripts"])
    # Three processes: a file of 30 minutes runs beside others, and a half of 9000 s takes 25 minutes.
    assert [(shard.name, len(shard.files), shard.seconds, shard.is_estimate) for shard in plan] == [
        ("scripts-1", 3, 31 * 60, False),
        ("scripts-2", 1, 31 * 60, False),
        ("scripts-3", 1, 26 * 60, True),
        ("scripts-4", 1, 26 * 60, True),
    ]
    assert plan[3].arguments == ("--tier=full", "-n3", "--dist=worksteal", "--part=2/2", *plan[3].files)
    assert shards.select(plan, ["tests/tools/scripts/test_long.py", "scripts-1"]) == [plan[0], *plan[2:]]
    assert shards.select(plan, ["tests/tools/scripts/"]) == plan


def test_the_command_lists_times_and_needs_and_rejects_unknown_names():
    def run(*arguments):
        return subprocess.run(
            [shards.ROOT / ".ci/full", *arguments], capture_output=True, text=True, timeout=120
        )

    _, row, _ = run("bazel", "--list").stdout.splitlines()
    assert row.split() == ["bazel", f"~{shards.AREAS['bazel'].other_minutes}", "Bazel"]
    unknown = run("tests/proc")
    assert unknown.returncode == 2 and "'tests/proc' is no shard" in unknown.stderr
