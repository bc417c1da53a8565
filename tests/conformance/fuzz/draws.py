"""Which programs are drawn? Any choice that one device accepts."""

from tests.conformance.fuzz import parts
from tests.conformance.fuzz.inputs import INPUTS
from tests.conformance.fuzz.programs import Program

_SEQUENTIAL = "BoundedStaleness(0)"


def program(generator, strategies=("mirrored", "servers", "workers")):
    """Draws a program.

    Args:
        generator: `random.Random`.
        strategies: Which strategies there are.
    """
    fields = _layout(generator, strategies) | _model(generator)
    fields |= _loss(generator, fields) | _optimizer(generator) | _input(generator, fields)
    if fields["inputs"] not in ("array", "tuple", "dict", "towers"):
        # On one device Keras cannot divide the gradient of a table.
        fields["options"] = tuple(o for o in fields["options"] if not o.startswith("loss_scale_factor"))
    if fields["input"] == "python generator":
        fields["class_weight"] = False
    names = list(parts.CALLBACKS)
    if fields["strategy"] == "servers" and fields["policy"] != _SEQUENTIAL:
        names = [name for name in names if name not in parts.SEE_BATCHES]
    if "schedules" in fields["rate"]:
        # Keras refuses to set the rate.
        names = [name for name in names if name not in ("schedule", "plateau")]
    fields["before"] = _sometimes(generator, parts.BEFORE)
    fields["after"] = _sometimes(generator, parts.AFTER)
    if parts.CANNOT_BE_LOADED & {fields.get("step"), *fields["layers"]} and fields["after"] == "load":
        fields["after"] = "fit"
    if "use_ema=True" not in fields["options"] or fields["after"] in ("compile", "freeze"):
        names.remove("swaps averages")
    fields["callbacks"] = _some(generator, names, 2)
    fields["end"] = _sometimes(generator, parts.BEFORE)
    return Program(**fields)


def _some(generator, choices, most):
    """Draws few of many, without repetition."""
    return tuple(generator.sample(list(choices), generator.randint(0, most)))


def _sometimes(generator, choices):
    """Draws one of `choices`, or the default, which is empty."""
    return generator.choice(["", generator.choice(list(choices))])


def _layout(generator, strategies):
    strategy = generator.choice(list(strategies))
    if strategy == "mirrored":
        return {"strategy": strategy, "replicas": generator.choice([2, 2, 3])}
    if strategy == "workers":
        return {"strategy": strategy}
    policy = generator.choice([_SEQUENTIAL, "Synchronous()"])
    return {"strategy": strategy, "servers": generator.choice([1, 2]), "policy": policy}


def _model(generator):
    if generator.random() < 0.25:  # Custom steps are written for this kind of model.
        return {
            "inputs": "array",
            "layers": _some(generator, parts.LAYERS, 3),
            "outputs": "one",
            "target": "values",
        }
    return {
        "inputs": generator.choice(["array", "array", *INPUTS]),
        "layers": _some(generator, parts.LAYERS, 3),
        "outputs": generator.choice(["one", "one", "list", "dict"]),
        "target": generator.choice(["values", "values", "labels", "one-hot"]),
    }


def _loss(generator, fields):
    target, one = fields["target"], fields["outputs"] == "one"
    weights = generator.choice(["", "", "positive", "zeros"])
    losses = {
        kind: [one for one in of if not (weights and one == "mean_of_columns")]
        for kind, of in parts.LOSSES.items()
    }
    loss = {
        "loss": generator.choice(losses[target]),
        "metrics": _some(generator, parts.METRICS[target], 2),
        "sample_weight": weights,
    }
    if weights:
        # One number for a batch cannot be weighted by rows.
        choices = [metric for metric in parts.METRICS[target] if metric != "root_of_mean"]
        loss["weighted_metrics"] = _some(generator, choices, 1)
    if not one:
        loss["second_loss"] = generator.choice((*losses["values"], "None"))
        loss["loss_weights"] = generator.choice([(), (0.3, 2.0)])
    if one and target != "values" and not weights:
        loss["class_weight"] = generator.choice([False, True])
    if one and target == "values" and fields["inputs"] == "array":
        loss["step"] = _sometimes(generator, [step for step in parts.STEPS if step])
    return loss


def _optimizer(generator):
    name = generator.choice(list(parts.OPTIMIZERS))
    options = _some(generator, (*parts.OPTIMIZERS[name], *parts.OPTIONS), 2)
    chosen = {option.split("=")[0]: option for option in options}
    if "ema_overwrite_frequency" in chosen:
        chosen["use_ema"] = "use_ema=True"
    if "nesterov" in chosen:
        chosen["momentum"] = "momentum=0.9"
    clips = [key for key in chosen if "clip" in key]
    for extra in clips[1:]:
        del chosen[extra]
    return {
        "optimizer": name,
        "options": tuple(sorted(chosen.values())),
        "rate": generator.choice((parts.RATES[0], *parts.RATES)),
        "loss_scale": generator.random() < 0.25,
        "steps_per_execution": generator.choice([1, 1, 1, 2, 3]),
    }


def _input(generator, fields):
    kinds = ["dataset", "arrays", "generator", "sequence", "python generator"]
    if fields["inputs"] == "words":
        kinds = kinds[:3]  # Keras makes NumPy arrays of the others, which it does not take with words.
    rows, batch_size = generator.randint(1, 13), generator.randint(1, 6)
    drawn = {"input": generator.choice(kinds), "rows": rows, "batch_size": batch_size}
    drawn["epochs"] = generator.randint(1, 3)
    whole = fields["strategy"] != "servers" or fields["policy"] == _SEQUENTIAL
    if drawn["input"] == "python generator" or (
        drawn["input"] in ("dataset", "generator") and whole and generator.random() < 0.3
    ):
        drawn["steps_per_epoch"] = generator.randint(1, 4)
    validations = ["", "", "arrays", "dataset"]
    if drawn["input"] == "arrays" and rows >= 4:
        validations.append("split")
    drawn["validation"] = generator.choice(validations)
    if drawn["input"] == "arrays":
        drawn["shuffle"] = generator.random() < 0.3
    drawn["fitting"] = _some(generator, parts.FITTING if drawn["validation"] else parts.FITTING[:1], 1)
    return drawn
