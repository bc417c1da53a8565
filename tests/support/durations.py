"""Stores the seconds that each test file takes in each tier, and starts the longest files first under xdist."""

import collections
import json
import re

import pytest

from tests.support import tiers
from tests.support.shards import ESTIMATED, FILE, load, seconds_in

# New files start before the many short ones, in case they are long.
DEFAULT_SECONDS = 20
# The pairs of tier and file of all collected tests, including the deselected ones.
COLLECTED = pytest.StashKey[set]()
# Neighboring tests often share a reference run, so `--part` keeps this many together.
_BLOCK_SIZE = 8


def pytest_addoption(parser):
    """Adds `--store-durations` and `--part`."""
    parser.addoption("--part", default="1/1", metavar="I/N", help="Run only the I-th of N equal parts.")
    parser.addoption("--store-durations", action="store_true", help=f"Update {FILE} for the files that run.")


def pytest_configure(config):
    """Turns off xdist's ordering by number of tests, and starts recording if requested."""
    config.option.loadscopereorder = False
    if config.getoption("--store-durations") and not hasattr(config, "workerinput"):
        if config.getoption("keyword") or any("::" in target for target in config.args):
            raise pytest.UsageError("--store-durations needs whole files. Remove -k and test IDs.")
        config.pluginmanager.register(_Recorder(config.rootpath, _part(config)[1]))


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Selects `--part`. In xdist's workers, it sorts the files by duration and keeps the order within each."""
    config.stash[COLLECTED] = _tiers_and_files(items)
    yield
    part, parts = _part(config)
    owners = [index // _BLOCK_SIZE % parts + 1 for index in range(len(items))]
    config.hook.pytest_deselected(
        items=[item for item, owner in zip(items, owners, strict=True) if owner != part]
    )
    items[:] = [item for item, owner in zip(items, owners, strict=True) if owner == part]
    if hasattr(config, "workerinput"):
        stored, seconds = load(config.rootpath), collections.Counter()
        for tier, file in _tiers_and_files(items):
            seconds[file] += seconds_in(stored, tier).get(file, DEFAULT_SECONDS)
        items.sort(key=lambda item: (-seconds[_file_of(item)], _file_of(item)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the tier to each report, because xdist's controller does not see the marks."""
    report = yield
    report.tier = tiers.tier_of(item)
    return report


def _file_of(item_or_report):
    return item_or_report.nodeid.split("::")[0]


def _tiers_and_files(items):
    return {(tiers.tier_of(item), _file_of(item)) for item in items}


def _part(config):
    match = re.fullmatch(r"(\d+)/(\d+)", config.getoption("--part"))
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise pytest.UsageError("--part must be I/N with 1 <= I <= N, such as 2/3.")
    return int(match[1]), int(match[2])


class _Recorder:
    def __init__(self, root, parts):
        self._root = root
        self._parts = parts
        self._executed = set()
        self._seconds = collections.Counter()

    def pytest_runtest_logreport(self, report):
        # The report of a crashed worker has no tier.
        if hasattr(report, "tier"):
            self._seconds[report.tier, _file_of(report)] += report.duration
            if report.when == "call" and not report.skipped:
                self._executed.add((report.tier, _file_of(report)))

    def pytest_sessionfinish(self, exitstatus):
        if exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            return
        stored = load(self._root)
        for (tier, file), seconds in self._seconds.items():
            # A file whose tests were all skipped for a missing prerequisite keeps its time.
            if (tier, file) not in self._executed and file in seconds_in(stored, tier):
                continue
            if tier == "full":
                for section in ("full", ESTIMATED):
                    stored.get(section, {}).pop(file, None)
            section = ESTIMATED if tier == "full" and self._parts > 1 else tier
            stored.setdefault(section, {})[file] = round(seconds * self._parts)
        existing = {
            tier: {file: seconds for file, seconds in files.items() if (self._root / file).exists()}
            for tier, files in stored.items()
        }
        (self._root / FILE).write_text(json.dumps(existing, indent=1, sort_keys=True) + "\n")
