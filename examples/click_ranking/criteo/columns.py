"""The 40 columns of a click log: their names, and the values that they may hold."""

import functools
import re
from collections.abc import Sequence

from absl import logging

from examples.click_ranking.criteo.errors import ClickLogError

NUM_COUNTS, NUM_CATEGORIES = 13, 26
NUM_NUMBERS = 1 + NUM_COUNTS
NAMES = ("label", *(f"I{i + 1}" for i in range(NUM_COUNTS)), *(f"C{i + 1}" for i in range(NUM_CATEGORIES)))
# How Hive, databases, Spark, pandas and R write a missing value as text, other than as nothing.
MISSING = ("\\N", "NULL", "null", "NaN", "nan", "NA")
NUMBER_PATTERN = r" *[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)? *"
# Spreadsheets in many languages write 2331 as 2.331.
THOUSANDS_PATTERN = r" *[-+]?[1-9][0-9]{0,2}\.[0-9]{3} *"
SEPARATED_PATTERN = " *[-+]?[0-9]+([.,' \u00a0\u2019\u202f][0-9]+)+ *"
SEPARATED_NUMBER = (
    "a count that appears to have a thousands separator or a decimal comma. Save the file without digit grouping, as "
    "in 2331, and write fractions with a point and not exactly three decimals, as in 2.3310."
)
# For the label and each count: the cause of an error, and the fix.
INVALID_NUMBER = (
    "an example without a label of 0 or 1. Correct the label or remove the example.",
    *["a count that is not a finite number. Correct it, or leave it empty if it is missing."] * NUM_COUNTS,
)

_LABEL = r"labels?|(is)?click(ed)?|target|y"
_COUNT = r"(?:i|int|integer|dense|num|numeric|numerical|count)(?:f|feature)?(\d+)"
_CATEGORY = r"(?:c|cat|category|categorical|sparse)(?:f|feature)?(\d+)"
# Names that tools assign when they convert a file without a header, such as `0`, `_c0` and `column_1`.
_POSITION = r"(?:|c|col|column|f|field|v)(\d+)"
_PANDAS_INDEX = r"|indexlevel\d+|unnamed0"


def positions(names: Sequence[str], location: str) -> tuple[int, ...]:
    """Returns the position in `names` of each column of `NAMES`.

    Case and punctuation are ignored, numbering may start at 0 or 1, and an unnamed pandas index is skipped. Other
    named columns are skipped with a warning.

    Raises:
        ClickLogError: A column is missing or repeated. The message starts with `location`.
    """
    keys = {position: re.sub(r"[\W_]", "", name).lower() for position, name in enumerate(names)}
    keys = {position: key for position, key in keys.items() if not re.fullmatch(_PANDAS_INDEX, key)}

    def numbered(pattern: str, standard: Sequence[str]) -> dict[int, str]:
        numbers = {p: int(match[1]) for p, key in keys.items() if (match := re.fullmatch(pattern, key))}
        first = 0 if 0 in numbers.values() else 1
        return {p: standard[n - first] for p, n in numbers.items() if n - first < len(standard)}

    found = numbered(_POSITION, NAMES)
    is_positional = len(found) >= len(NAMES)
    if not is_positional:
        found = {position: "label" for position, key in keys.items() if re.fullmatch(_LABEL, key)}
        found |= numbered(_COUNT, NAMES[1:NUM_NUMBERS]) | numbered(_CATEGORY, NAMES[NUM_NUMBERS:])
    position_of = {name: position for position, name in reversed(found.items())}
    problems = {
        "unknown": [repr(names[position][:40]) for position in keys if position not in found],
        "repeated": [repr(names[p]) for p, name in found.items() if position_of[name] != p],
        "missing": [name for name in NAMES if name not in position_of],
    }
    # A further position leaves open which of the columns is the extra one.
    is_ambiguous = is_positional and any(re.fullmatch(_POSITION, keys[p]) for p in keys if p not in found)
    if not (problems["repeated"] or problems["missing"] or is_ambiguous):
        if problems["unknown"]:
            _report_unused(", ".join(problems["unknown"]))
        return tuple(position_of[name] for name in NAMES)
    causes = [
        f"{kind} columns {', '.join(listed[:4])}{f' and {len(listed) - 4} more' if listed[4:] else ''}"
        for kind, listed in problems.items()
        if listed
    ]
    raise ClickLogError(location, f"{'; '.join(causes)}. Write the columns label, I1 to I13 and C1 to C26.")


@functools.cache
def _report_unused(names: str) -> None:
    logging.warning("Ignoring the columns %s: the model uses only label, I1 to I13 and C1 to C26.", names)
