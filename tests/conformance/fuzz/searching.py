"""How are programs tried until time is up, and differences shrunk?"""

from __future__ import annotations

import collections
import itertools
import random
import time

from tests.conformance.fuzz import draws, known, programs

# Of so many drawn programs the one is tried that brings most pairs of parts together for the first time.
_CANDIDATES = 12


class Search:
    """Tries programs and keeps the smallest of each kind that differs.

    Args:
        verdict_of: Function of a program.
        seed: Which programs are drawn.
        seconds: When to end.
        strategies: Which strategies are drawn.
        shrink_seconds: How long at most to shrink one difference.
        on_program: Called with each program and its verdict.
        clock: Returns seconds.

    Attributes:
        counts: Number of programs by kind of verdict.
        findings: The smallest programs that differ, with verdicts.
    """

    def __init__(
        self,
        verdict_of,
        seed,
        seconds,
        strategies,
        shrink_seconds=60.0,
        on_program=None,
        clock=time.monotonic,
    ):
        self._verdict_of, self._strategies = verdict_of, strategies
        self._shrink_seconds, self._on_program, self._clock = shrink_seconds, on_program, clock
        self._generator = random.Random(seed)
        self._end = clock() + seconds
        self._verdicts = {}
        self._pairs = set()
        self.counts: collections.Counter[str] = collections.Counter()
        self.findings = []

    def run(self):
        """Searches until time is up."""
        while self._clock() < self._end:
            program = self._newest()
            if program is not None and self._tried(program).is_finding:
                smallest = self._shrunk(program)
                self.findings.append((smallest, self._verdicts[smallest]))

    def _newest(self):
        """Returns a program of parts that have not met, or None where all show what was found before."""
        drawn = [draws.program(self._generator, self._strategies) for _ in range(_CANDIDATES)]
        unknown = [program for program in drawn if not known.difference(program)]
        new = [
            program
            for program in unknown
            if not any(programs.contains(program, found) for found, _ in self.findings)
        ]
        self.counts["as before"] += len(unknown) - len(new)
        if not new:
            return None
        newest = max(new, key=lambda program: len(_pairs_of(program) - self._pairs))
        self._pairs |= _pairs_of(newest)
        return newest

    def _shrunk(self, program):
        until = self._clock() + self._shrink_seconds

        def still_shows(smaller):
            if known.difference(smaller) or (smaller not in self._verdicts and self._clock() >= until):
                return False
            return self._tried(smaller).is_finding

        return programs.shrunk(program, still_shows)

    def _tried(self, program):
        if program in self._verdicts:
            return self._verdicts[program]
        verdict = self._verdicts[program] = self._verdict_of(program)
        self.counts[verdict.kind] += 1
        if self._on_program is not None:
            self._on_program(program, verdict)
        return verdict


def _pairs_of(program):
    return set(itertools.combinations(sorted(programs.parts_of(program), key=repr), 2))
