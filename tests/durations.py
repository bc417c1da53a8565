"""Stores the seconds that each test file takes in each tier, and starts the longest files first under xdist."""

import collections
import json

import pytest

from tests import tiers

FILE = "tests/durations.json"
# New files start before the many short ones, in case they are long.
DEFAULT_SECONDS = 20


def load(root):
    """Returns the stored seconds by tier and file."""
    path = root / FILE
    return json.loads(path.read_text()) if path.exists() else {}


def pytest_addoption(parser):
    """Adds `--store-durations`."""
    parser.addoption("--store-durations", action="store_true", help=f"Update {FILE} for the files that run.")


def pytest_configure(config):
    """Turns off xdist's ordering by number of tests, and starts recording if requested."""
    config.option.loadscopereorder = False
    if config.getoption("--store-durations") and not hasattr(config, "workerinput"):
        if config.getoption("keyword") or any("::" in target for target in config.args):
            raise pytest.UsageError("--store-durations needs whole files. Remove -k and test IDs.")
        config.pluginmanager.register(_Recorder(config.rootpath))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Sorts the files by duration in xdist's workers, and keeps the order within each file."""
    if not hasattr(config, "workerinput"):
        return
    stored, seconds = load(config.rootpath), collections.Counter()
    for tier, file in {(tiers.tier_of(item), _file_of(item)) for item in items}:
        seconds[file] += stored.get(tier, {}).get(file, DEFAULT_SECONDS)
    items.sort(key=lambda item: (-seconds[_file_of(item)], _file_of(item)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Adds the tier to each report, because xdist's controller does not see the marks."""
    report = yield
    report.tier = tiers.tier_of(item)
    return report


def _file_of(item_or_report):
    return item_or_report.nodeid.split("::")[0]


class _Recorder:
    def __init__(self, root):
        self._root = root
        self._seconds = collections.Counter()

    def pytest_runtest_logreport(self, report):
        # The report of a crashed worker has no tier.
        if hasattr(report, "tier"):
            self._seconds[report.tier, _file_of(report)] += report.duration

    def pytest_sessionfinish(self, exitstatus):
        if exitstatus not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            return
        stored = load(self._root)
        for (tier, file), seconds in self._seconds.items():
            stored.setdefault(tier, {})[file] = round(seconds)
        existing = {
            tier: {file: seconds for file, seconds in files.items() if (self._root / file).exists()}
            for tier, files in stored.items()
        }
        (self._root / FILE).write_text(json.dumps(existing, indent=1, sort_keys=True) + "\n")
