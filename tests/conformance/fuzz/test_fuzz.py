"""The fuzzer: the programs that it found, and that it would find a fault."""

import dataclasses
import itertools
import random
import subprocess
import sys

import pytest

from tests.conformance.fuzz import derivatives, draws, known, programs, script
from tests.conformance.fuzz.found import FOUND
from tests.conformance.fuzz.running import Runner, Verdict
from tests.conformance.fuzz.searching import Search
from tests.support.tiers import short

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def runner():
    with Runner() as runner:
        yield runner


@pytest.mark.full
@pytest.mark.parametrize("name", FOUND)
def test_a_program_that_differed_once_is_equal_to_one_device(runner, name):
    verdict = runner.verdict(FOUND[name])
    assert verdict.kind == "equal", verdict.text


DERIVATIVES = list(itertools.product(derivatives.STEPS, ["workers", "servers"]))


@pytest.mark.parametrize(
    "case", short([("values taken before the tape", "servers")], DERIVATIVES), ids="-".join
)
def test_every_way_to_differentiate_is_equal_to_one_device(runner, case):
    step, strategy = case
    program = programs.Program(
        strategy, policy="Synchronous()", layers=("dense",), step=step, rows=11, batch_size=3
    )
    verdict = runner.verdict(program)
    assert verdict.kind == "equal", verdict.text


@pytest.mark.full
def test_programs_of_a_fixed_seed_are_equal_to_one_device(runner):
    # Not seconds but readings of the clock, one for each program: the same programs on any machine.
    clock = itertools.count().__next__
    search = Search(runner.verdict, seed=34, seconds=3, strategies=("mirrored",), clock=clock)
    search.run()
    assert not search.findings, "\n".join(script.script_of(program) for program, _ in search.findings)
    assert search.counts["equal"] == 2


@pytest.mark.full
def test_a_planted_fault_is_found_and_its_script_runs(runner, tmp_path):
    """Each weight of the distributed run is moved by 0.01, which shows in the simplest program of all."""
    clock = itertools.count().__next__
    with Runner(fault=0.01) as faulty:
        search = Search(
            faulty.verdict, 34, seconds=2, strategies=("mirrored",), shrink_seconds=99, clock=clock
        )
        search.run()
    program, verdict = search.findings[0]
    assert verdict.kind == "different" and "/weights/0" in verdict.text
    assert programs.parts_of(program) == programs.parts_of(programs.Program())
    path = tmp_path / "found.py"
    path.write_text(script.script_of(program, verdict.kind))
    printed = subprocess.run([sys.executable, path], capture_output=True, text=True, timeout=100)
    assert printed.returncode == 0, printed.stderr[-2000:]
    # Without the planted fault, of course.
    assert float(printed.stdout.split("largest difference")[1]) <= 1e-11


def _differs_with(layer):
    def verdict_of(program):
        found = layer in program.layers and program.epochs > 1
        return Verdict("different", "planted") if found else Verdict("equal")

    return verdict_of


def _counted_search(strategies):
    # A clock that counts how often it is read, so that a busy machine searches as far as an idle one.
    clock = itertools.count().__next__
    verdict_of = _differs_with("lstm")
    return Search(verdict_of, 5, seconds=600, strategies=strategies, shrink_seconds=5000, clock=clock)


@pytest.mark.full
def test_a_difference_is_shrunk_to_the_parts_that_matter():
    search = _counted_search(("mirrored", "servers", "workers"))
    search.run()
    smallest = search.findings[0][0]
    assert smallest.layers == ("lstm",) and smallest.epochs == 2
    assert programs.parts_of(smallest) == {("strategy", "mirrored", False), ("layers", "lstm")}


@pytest.mark.full
def test_a_search_goes_on_behind_a_finding_and_does_not_report_it_again():
    search = _counted_search(("mirrored",))
    search.run()
    assert len(search.findings) == 1
    assert search.counts["as before"] > 0


def test_what_is_known_is_not_drawn_or_not_reported():
    repeated = programs.Program(strategy="servers", inputs="repeated ids", optimizer="Adam")
    assert known.difference(repeated) is None
    assert known.difference(programs.Program(layers=("batch norm",))) is None
    sequential = programs.Program(strategy="servers", layers=("batch norm",))
    assert known.difference(sequential) is None
    assert known.difference(dataclasses.replace(sequential, policy="Synchronous()")) is None
    rounds = programs.Program(strategy="servers", policy="Synchronous()", steps_per_epoch=2, batch_size=4)
    assert "anew" in known.difference(dataclasses.replace(rounds, rows=4))
    assert known.difference(dataclasses.replace(rounds, rows=5)) is None
    refused = programs.Program(strategy="servers", layers=("spectral norm",))
    assert known.refusal(refused, "assigns the trainable variable kernel")
    assert known.refusal(programs.Program(), "assigns the trainable variable kernel") is None


@pytest.mark.full
def test_every_piece_of_source_compiles():
    generator = random.Random(1)
    for _ in range(300):
        compile(script.script_of(draws.program(generator)), "script", "exec")
