"""Which differences from one device are by design, and which refusals are documented? Each with its reason."""

import importlib.metadata
import re

# Not from `tfdist_ext._src.base.compat`: the process that draws needs no TensorFlow.
KERAS = tuple(int(part) for part in importlib.metadata.version("keras").split(".")[:2])


def _in_rounds(program):
    return program.batches_in_a_step > 1


def _uses(*names):
    return lambda program: bool(set(names) & set(program.layers))


# Programs that are not drawn: (which, reason).
DIFFERENCES = (
    (
        lambda program: (
            program.steps_per_epoch > 0
            and -(-program.rows // program.batch_size) % program.batches_in_a_step != 0
        ),
        "data that begin anew within a round: its batches are not those that one device is fed with together",
    ),
    (
        lambda program: program.epochs == 1 and "initial_epoch=1" in program.fitting,
        "a `fit` without a step makes the variables of the optimizer; one device does not (docs/limitations.md)",
    ),
    (
        lambda program: (
            KERAS < (3, 16)
            and program.outputs != "one"
            and program.input in ("arrays", "sequence")
            and _in_rounds(program)
            and program.rows % (program.batch_size * program.batches_in_a_step) != 0
        ),
        "Keras 3.15 weights the logged losses of outputs by rows only where all batches have one static size",
    ),
)

# (which programs, words of the error, reason).
REFUSALS = (
    (
        lambda program: _uses("spectral norm")(program) and program.strategy == "servers",
        r"trainable",
        "assigns a trainable variable in its forward pass, which a serial step cannot do with sharded variables",
    ),
)


def difference(program):
    """Returns why a program may differ from one device, or None."""
    return next((reason for which, reason in DIFFERENCES if which(program)), None)


def refusal(program, error):
    """Returns why a program is refused with these words, or None."""
    return next(
        (reason for which, words, reason in REFUSALS if which(program) and re.search(words, error)), None
    )
