"""The log of the programs that this process compiled."""

import dataclasses
import math
import re


@dataclasses.dataclass(frozen=True)
class Compilation:
    """A compiled program.

    Attributes:
        hlo: Its text, before XLA's optimizations.
        sums: Number of cross-replica sums in the text. One in a loop or a branch counts once.
        summed_bytes: Total size of their operands on one replica.
    """

    hlo: str = dataclasses.field(repr=False)
    sums: int
    summed_bytes: int

    @classmethod
    def of(cls, hlo: str) -> "Compilation":
        """Counts the sums of a program. Other collectives are all-reduces too, but take the maximum."""
        adders = re.findall(r"^(\S+) .*{\n(?:.* parameter\(.*\n){2} *ROOT .* add\(", hlo, re.MULTILINE)
        reductions = re.findall(r"= [a-z]+(\d+)\[([\d,]*)\]\S* all-reduce\(.*to_apply=([^\s,]+)", hlo)
        sizes = [
            int(bits) // 8 * math.prod(map(int, re.findall(r"\d+", shape)))
            for bits, shape, reducer in reductions
            if reducer in adders
        ]
        return cls(hlo, len(sizes), sum(sizes))


compilations: list[Compilation] = []
