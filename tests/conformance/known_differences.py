"""What is not the run of one device, and why? Everything that is not named here must be equal.

The page `docs/contributing/coverage.md` is written from these tables, and an entry that no longer holds fails.
"""

import dataclasses

from tfdist_ext._src.base.compat import KERAS_LOGS_OUTPUTS_BY_ROWS

REPLICAS = ("mirrored 2", "mirrored 3", "workers")
SERVERS = ("rounds", "one at a time")
EVERYWHERE = (*REPLICAS, *SERVERS)
SUMMED = (*REPLICAS, "rounds")
"""Places where several replicas or batches make one step."""


@dataclasses.dataclass(frozen=True)
class Known:
    """One known difference.

    Attributes:
        kind: "refused", "differs", or "not run".
        reason: A sentence for the page.
        places: Where.
        words: What the error must say, where it is refused.
        only: Of what is compared, the part that may differ; everything where it is empty.
    """

    kind: str
    reason: str
    places: tuple[str, ...] = EVERYWHERE
    words: tuple[str, ...] = ()
    only: str = ""


def not_run(reason):
    return [Known("not run", reason)]


LOGS_OF_OUTPUTS = (
    "Weights and the total loss are equal. The logged loss of a single output is one that Keras 3.15 averages over "
    "batches whatever their rows, and a round is several."
)
OUTPUTS_IN_ROUNDS = (
    {}
    if KERAS_LOGS_OUTPUTS_BY_ROWS
    else {
        f"{kind} inputs and outputs": [Known("differs", LOGS_OF_OUTPUTS, ("rounds",), only="history/")]
        for kind in ("dict", "list", "tuple")
    }
)

KNOWN = {
    "layers": {
        "FlaxLayer": not_run("Needs the package flax, and Keras on JAX."),
        "InputSpec": not_run("Not a layer; it describes a layer's input."),
        "JaxLayer": not_run("Needs the package jax."),
        "TorchModuleWrapper": not_run("Needs the package torch."),
    },
    "programs": {
        **OUTPUTS_IN_ROUNDS,
        "ops.associative_scan": not_run(
            "Keras 3.15 and 3.16 themselves cannot train a model with it on one device: its shape is lost."
        ),
    },
    "callbacks": {
        "OrbaxCheckpoint": not_run("Needs the package orbax-checkpoint."),
    },
}


def known(place, family, name):
    """Returns the entry for a name at a place, or None where it has to be equal."""
    for entry in KNOWN.get(family, {}).get(name, []):
        if place in entry.places:
            return entry
    return None
