"""Writes `docs/guides/what-is-equal.md` from the catalogue and the tables: what must hold, not what once was seen."""

import pathlib
import textwrap

from tests.conformance.catalogue import catalogue
from tests.conformance.datasets.page import datasets_section
from tests.conformance.known_differences import EVERYWHERE, KNOWN, REPLICAS, SERVERS, SUMMED, known
from tests.conformance.places import DISTRIBUTED, PLACES
from tests.conformance.programs import PROGRAMS

PATH = pathlib.Path(__file__).parents[2] / "docs" / "guides" / "what-is-equal.md"
WIDTH = 120

HEAD = """
# What is equal to one device

Every public layer, loss, metric, optimizer, schedule, regularizer, constraint, initializer and callback of
Keras {keras} is trained in a small float64 program. It has 13 examples in batches of 6, so the last batch has fewer
examples than there are replicas. Weights, optimizer state, logs, `evaluate` and `predict` are compared with a
single-device run on the same batches (for `Synchronous()`, on each round's combined batch), and models are saved and
loaded. Classes are discovered from Keras' modules; one that has neither a program nor an entry below fails the tests.

This page lists the results that the tests expect, not the output of a run. `python -m tests.conformance --docs`
generates it. `python -m tests.conformance` runs the programs and reports deviations, which takes over half an hour.

## Summary

Each cell gives the number of classes or programs that match one device, followed by the exceptions described below.
"""
READING = """
For optimizers, schedules and callbacks, the comparison includes their state and effects: learning rates, files and the
stopping epoch. *Programs* cover features that have no class: {programs}.

Random layers are checked twice. Two workers must generate the same numbers as two devices in one process, and the
moments of the outputs must be within five standard errors of one device. Under `BoundedStaleness(0)`, each batch is one
step, and the random numbers equal those of one device.
`AugMix` and `RandomCrop` equal one device in [analyzed steps](custom-steps.md), as tested here. In a model of Keras'
layers alone, each replica draws its own numbers for them too.
"""
ITSELF = """
Plain Keras has a race condition. It passes all gradients to the optimizer through one node, which TensorFlow's graph
optimizer relies on for ordering and then removes. A variable can then be updated before the backward pass reads it.
This occasionally changes the weights if a gradient does not depend on its own variable, as with the linear loss of a
WGAN critic. `tf.config.optimizer.set_experimental_options({"dependency_optimization": False})` prevents it. The
strategies of this package do not create that node.

For multi-output models, Keras 3.16 logs each output's mean loss over examples, but weights a final partial batch as one
example if the dataset has no static batch size. tfdist_ext weights it by its size, as for `loss`.
"""
OTHERS = """
`python -m tests.peers` runs Keras' own tests of losses, optimizers, callbacks and trainers, unchanged, under
`MirroredStrategy` and `ParameterServerStrategy`. `tests/peers/known.py` gives the reason for each expected failure: for
example, a test creates its model outside the scope, clears Keras' session, or mocks methods that a strategy does not
call. TensorFlow's own tests of strategies on two devices pass under `MirroredStrategy`.
"""
WHERE = {
    EVERYWHERE: "",
    SUMMED: " where several replicas or batches form one step",
    REPLICAS: " on replicas",
    SERVERS: " on parameter servers",
    ("rounds",): " in rounds of `Synchronous()`",
    ("one at a time",): " under `BoundedStaleness(0)`",
    ("workers",): " on several workers",
}
WORDS = {"refused": "refused", "differs": "differ"}


def names_of(family):
    """Returns all names of a family: of Keras, and of programs that stand for no class."""
    tried = [item for program in PROGRAMS.values() if program.family == family for item in program.items]
    return sorted({*catalogue().get(family, ()), *tried, *KNOWN.get(family, ())})


def families():
    """Returns the families in the order of the page."""
    return [*catalogue(), "programs"]


def _kinds(family, place):
    """Returns kind -> names; what has no entry is equal."""
    kinds = {"equal": [], "refused": [], "differs": [], "not run": []}
    for name in names_of(family):
        entry = known(place, family, name)
        kinds[entry.kind if entry else "equal"].append(name)
    return kinds


def _cell(family, place):
    kinds = _kinds(family, place)
    parts = [str(len(kinds["equal"]))]
    parts += [
        f"{len(kinds[kind])} {word}"
        for kind, word in (("refused", "refused"), ("differs", "differ"))
        if kinds[kind]
    ]
    return ", ".join(parts)


def _table():
    titles = [PLACES[place].title for place in DISTRIBUTED]
    lines = ["| | names | not run | " + " | ".join(titles) + " |", "|---" * (3 + len(titles)) + "|"]
    for family in families():
        not_run = len(_kinds(family, DISTRIBUTED[0])["not run"])
        cells = [_cell(family, place) for place in DISTRIBUTED]
        lines.append(f"| {family} | {len(names_of(family))} | {not_run or ''} | " + " | ".join(cells) + " |")
    return "\n".join(lines) + "\n"


def _entries(kind):
    """Returns the lines of one kind: names with the same reason and places stand together."""
    together = {}
    for family in families():
        for name, entries in sorted(KNOWN.get(family, {}).items()):
            for entry in entries:
                if entry.kind == kind:
                    together.setdefault((family, entry.places, entry.reason), []).append(name)
    lines = []
    for (family, places, reason), names in together.items():
        where = "" if kind == "not run" else WHERE[places]
        text = f"- {family}: " + ", ".join(f"`{name}`" for name in names) + f"{where}. {reason}"
        lines.append(
            textwrap.fill(text, WIDTH, subsequent_indent="  ", break_on_hyphens=False, break_long_words=False)
        )
    return "\n".join(lines) + "\n"


def _filled(text, **options):
    return textwrap.fill(text, WIDTH, break_on_hyphens=False, break_long_words=False, **options)


def page():
    """Returns the text of the page."""
    import keras

    programs = ", ".join(names_of("programs"))
    reading = "\n\n".join(_filled(part) for part in READING.format(programs=programs).strip().split("\n\n"))
    version = ".".join(keras.__version__.split(".")[:2])
    return "\n".join(
        [
            HEAD.lstrip().format(keras=version),
            _table(),
            reading,
            "\n## Known differences\n",
            _entries("differs"),
            *(["## Unsupported classes\n", _entries("refused")] if _entries("refused").strip() else []),
            "## Not tested\n",
            _entries("not run"),
            "## Defects of single-device Keras\n",
            ITSELF.lstrip(),
            "## Input pipelines\n",
            datasets_section(),
            "## Upstream test suites\n",
            OTHERS.lstrip(),
        ]
    )
