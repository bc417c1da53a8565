"""Are the rows of a distributed pipeline those of one device? Pure: compares what was read."""

import itertools
import re

from tests.conformance.datasets.known import NO_SEED, NOT_REPRODUCIBLE, REFUSED
from tests.conformance.datasets.programs import is_seeded, rows_are_known, steps_of


def fault_of(place, program, expected, seen):
    """Returns what is wrong with a program at a place, or an empty text.

    Args:
        place: A name in `reading.PLACES`.
        program: Its name.
        expected: What one device read.
        seen: What each process of the place read.
    """
    if "error" in expected:
        return f"one device fails: {expected['error']}"
    errors = [one["error"] for one in seen if "error" in one]
    if errors:
        return "" if len(errors) == len(seen) and _is_refused(place, program, seen) else f"fails: {errors}"
    if program in NOT_REPRODUCIBLE:
        return ""
    if place == "resumed":
        return seen[0]["difference"]
    found, right = _joined([one["passes"] for one in seen]), expected["passes"]
    if found is None:
        return "the workers take unequal numbers of steps"
    # Workers that read files of their own promise each row once, and no order.
    in_order = seen[0].get("policy") != "FILE"
    if is_seeded(program) and in_order:
        return "" if found == right else f"{found} instead of {right}"
    if rows_are_known(program):
        if [_rows(one) for one in found] != [_rows(one) for one in right]:
            return f"{found} has not the rows of {right}"
        if in_order and all(one == right[0] for one in right) and any(one != found[0] for one in found):
            return f"passes differ, and on one device they do not: {found}"
    return ""


def is_refused(place, program, seen):
    """Whether the package refuses a program, as it may."""
    return all("error" in one for one in seen) and _is_refused(place, program, seen)


def _is_refused(place, program, seen):
    reasons = [REFUSED.get(place, {}).get(name) for name in steps_of(program)]
    if place == "resumed" and not is_seeded(program):
        reasons.append(NO_SEED)
    names_a_step = all(
        one["ours"] and re.search(r"`\w+\(\)`|\w+Dataset|A dataset that a function captures", one["error"])
        for one in seen
    )
    return any(reasons) and names_a_step


def _rows(batches):
    return sorted(itertools.chain.from_iterable(batches))


def _joined(workers):
    """Returns the global batches out of the parts of all workers; None where these do not go together."""
    if len({tuple(map(len, passes)) for passes in workers}) > 1:
        return None
    return [
        [list(itertools.chain.from_iterable(parts)) for parts in zip(*of_pass, strict=True)]
        for of_pass in zip(*workers, strict=True)
    ]
