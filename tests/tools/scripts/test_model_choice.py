"""A restarted script that may skip finished work gets the results of the uninterrupted one, or an error."""

import collections
import random
import sys
import traceback

import pytest

from tfdist_ext._src.checkpoint.format.saved_settings import changes
from tfdist_ext._src.tools.scripts import call_place
from tfdist_ext._src.tools.scripts.model_choice import (
    DATA,
    SEED,
    Folder,
    Identity,
    ambiguity,
    choose,
    repeats_trial,
)

pytestmark = pytest.mark.quick


class KilledError(Exception):
    pass


class RefusedError(Exception):
    pass


class Script:
    """Trains four models. A result is what the model was really trained with, and `position` the random state."""

    def __init__(self, rng):
        self.seeding = rng.choice(["none", "top", "each", "same"])
        self.varies = rng.choice(["nothing", "random rate", "unseen"])
        self.skips, self.is_built = rng.random() < 0.7, rng.random() < 0.5
        self.folders, self.results, self.kinds = {}, {}, []

    def run(self, kill_at=None):
        before, taken, position = {number: one[0] for number, one in self.folders.items()}, [], 0
        for index in range(4):
            if self.skips and index in self.results:
                continue
            seed = {"each": index}.get(self.seeding, 9)
            position = 1 if self.seeding in ("each", "same") else position + 1
            rate = f"{seed}/{position}" if self.varies == "random rate" else "1"
            work = seed, position, rate, index * (self.varies == "unseen")
            own = Identity(
                model={"rate": rate}, training={}, epochs=1, platform="", place={"index": str(index)},
                start={SEED: str(seed)} | {"weights": str(position)} if self.is_built else {SEED: str(seed)},
                random=f"{seed}/{position}",
            )  # fmt: skip
            choice = choose(own, before, taken, has_reseeded=self.seeding != "none")
            self.kinds.append(choice.kind)
            if choice.kind in ("repeated", "changed"):
                raise RefusedError
            taken.append(choice.number)
            if before.get(choice.number, Folder(None, 0, False)).fit:
                work = self.folders[choice.number][1]
                position = work[1]
            for stage, (fit, is_finished) in enumerate([(0, False), (1, False), (1, True)]):
                if kill_at == (index, stage):
                    raise KilledError
                saved = self.folders.get(choice.number, [Folder(None, 0, False)])[0]
                self.folders[choice.number] = Folder(own, *max((fit, is_finished), saved[1:])), work
            if kill_at == (index, 3):
                raise KilledError
            self.results[index] = work
        return self.results


def attempt(seed):
    script, rng = Script(random.Random(seed)), random.Random(-seed)
    for kill_at in [*((rng.randrange(4), rng.randrange(4)) for _ in range(rng.randint(1, 3))), None]:
        try:
            results = script.run(kill_at)
        except KilledError:
            continue
        except RefusedError:
            assert script.skips and script.seeding in ("none", "top"), f"seed {seed}"
            break
        # With one seed at its top and only one saved model, a script looks like one that reseeds each alike.
        is_warned = script.seeding == "top" and "twin" in script.kinds
        assert is_warned or results == Script(random.Random(seed)).run(), f"seed {seed}"
    return script.kinds


def test_generated_scripts():
    counts = collections.Counter(kind for seed in range(3000) for kind in attempt(seed))
    assert all(counts[kind] > 50 for kind in ("same", "new", "continued", "twin", "repeated")), counts


def places(tmp_path, source):
    """Returns the places at which a script calls `fit`."""
    found, path = [], tmp_path / f"script{len(list(tmp_path.iterdir()))}.py"
    path.write_text(source)
    depth = len(list(traceback.walk_stack(sys._getframe())))
    fit = eval("lambda *_, **__: found.append(describe(depth))", locals() | vars(call_place))
    exec(compile(source, str(path), "exec"), {"fit": fit, "__name__": "__main__"})
    return found


def stored(place):
    return {subject: text for subject, text in place.items() if text}


@pytest.mark.parametrize(
    "source",
    [
        "for i in range(2):\n fit()",
        "for i in [0]:\n for name, more in [('a', {'b': 1}), ('a', {'b': 2})]:\n  fit()",
        "def member():\n fit()\nfor _ in range(2):\n member()",
        "[fit() for i in (0.1, 0.2)]",
        "n = 0\nwhile n < 2:\n fit()\n n += 1",
        "import pathlib\nfor path in map(pathlib.Path, 'ab'):\n fit()",
        "fit()\nfit()",
        "def member(kind):\n fit()\nboth = member('a'), member('b')",
        "import heapq\ndef member(index):\n fit()\n return 0\nheapq.nsmallest(1, [0, 1], key=member)",
    ],
)
def test_two_calls_have_different_places_that_survive_edits(tmp_path, source):
    first, second = map(stored, places(tmp_path, source))
    again = places(tmp_path, f"import time\nbegan = time.time()\n\n{source}\nprint()")
    assert [bool(changes(now, saved)) for now in again for saved in (first, second)] == [
        False,
        True,
        True,
        False,
    ]


def test_an_edited_call_and_objects_of_a_loop_keep_their_place(tmp_path):
    source = "import time\nend = time.time() + 999\nwhile time.time() < end:\n for one in [object()]:\n  {}\n break"
    (saved,), (now,) = (places(tmp_path, source.format(call)) for call in ("fit(epochs=1)", "fit(epochs=2)"))
    assert not changes(now, stored(saved))


def finished(place, data=""):
    own = Identity(model={}, training={DATA: data}, start={}, epochs=1, platform="", place=stored(place))
    return Folder(own, 1, True)


@pytest.mark.parametrize(
    "loop",
    [
        "for _ in range(5 - len(done)):\n fit()",
        "count = len(done)\nfor i in range(5 - count):\n fit(i)",
        "def members(left):\n return [fit() for _ in range(left)]\nmembers(5 - len(done))",
    ],
)
def test_a_loop_over_the_remaining_work_is_refused(tmp_path, loop):
    first, again, restarted = (places(tmp_path, f"done = {done}\n{loop}")[0] for done in ([], [], [1, 2]))
    folders = {1: finished(first)}
    kinds = [
        choose(finished(one).identity, folders, [], has_reseeded=False).kind for one in (again, restarted)
    ]
    assert kinds == ["same", "repeated"] and not ambiguity(finished(again).identity, 1, folders)


@pytest.mark.parametrize(
    ("loop", "reason"),
    [
        ("for _ in range(left.pop()):\n fit()", "the loop bound `left.pop()` is not in a variable"),
        ("while left:\n fit()\n left.pop()", "no loop variable tells the script's models apart"),
    ],
)
def test_a_loop_that_may_skip_unseen_is_reported(tmp_path, loop, reason):
    first, second = places(tmp_path, f"left = [9, 2]\n{loop}\nassert left in ([9], [])")
    folders = {1: finished(first), 2: finished(second)}
    assert ambiguity(folders[1].identity, 1, folders) == reason


def test_folds_are_told_apart_by_their_data():
    folders = {number: finished({"call": "#"}, data=str(number)) for number in (1, 2)}
    assert not ambiguity(folders[1].identity, 1, folders)


def test_a_sampler_that_starts_over_is_reported(tmp_path):
    source = (
        "import heapq\nclass Trial:\n __module__, number, params = 'optuna.trial', {}, dict(rate={})\n"
        "def objective(trial):\n fit()\nheapq.nsmallest(1, [Trial()], key=objective)"
    )
    first, *others = (
        finished(places(tmp_path, source.format(*trial))[0])
        for trial in [(0, 0.1), (0, 0.1), (3, 0.2), (3, 0.1)]
    )
    assert [repeats_trial(one.identity, {1: first}) for one in others] == [False, False, True]
