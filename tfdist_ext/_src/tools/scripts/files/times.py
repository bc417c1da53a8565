"""Recognizes times of day in names and in text."""

from __future__ import annotations

import glob
import re

# 12:00:00 with any separator, 20240101-120000, and Unix time; with their fractions.
TIME = re.compile(
    r"(?<!\d)(\d\d[-:_.h]\d\d[-:_.m]\d\d|20\d{6}[-_T]?\d{4,12}|1\d{9,18})([-_.]\d{3}(\d{3})?)?(?!\d)"
)


def without_times(path: str) -> str:
    """Returns a `glob` pattern that matches a path at any time."""
    return TIME.sub("*", glob.escape(path))
