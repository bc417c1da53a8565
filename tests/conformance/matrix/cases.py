"""The cases of the equivalence matrix, by group. The first case of a group runs in the quick tier."""

import dataclasses
from collections.abc import Callable
from functools import partial

import keras
import numpy as np
import tensorflow as tf

from tests.conformance.matrix import analyzed, boundary, models
from tests.synchronous.mirrored import optimizer_arguments, oracle
from tests.synchronous.mirrored import programs_of_a_kind as custom

EXAMPLES, BATCH_SIZE = 12, 4
MIRRORED, WORKERS, ROUNDS, SEQUENTIAL = "mirrored 2", "workers", "rounds", "one at a time"
SEQUENTIAL = "one at a time"
COLLECTIVES = "tensorflow 2x2"
SERVERS = (ROUNDS, SEQUENTIAL)


def uneven_batches(arrays, batch_size):
    """Batches 12 examples as 4, 4, 3 and 1: one step is split unevenly, and one leaves replicas empty."""
    head, tail = (tf.nest.map_structure(lambda a, s=s: a[s], arrays) for s in (np.s_[:-1], np.s_[-1:]))
    return oracle.batched(head, batch_size).concatenate(oracle.batched(tail, batch_size))


def fit(model, case, batch_size, epochs=2, **arguments):
    data = case.batches(case.data(), batch_size)
    return model.fit(data, epochs=epochs, verbose=0, shuffle=False, **arguments).history, {}


def fit_and_evaluate(model, case, batch_size, steps=None, **arguments):
    history, _ = fit(model, case, batch_size, **arguments)
    data = case.batches(case.data(), BATCH_SIZE)
    return history, model.evaluate(data, steps=steps, verbose=0, return_dict=True)


def fit_with_class_weight(model, case, batch_size):
    validation = oracle.batched(tuple(array[:5] for array in case.data()), BATCH_SIZE)
    return fit(model, case, batch_size, class_weight={0: 0.3, 1: 2.0}, validation_data=validation)


def fit_shuffled_arrays(model, case, batch_size):
    return model.fit(*case.data(), batch_size=batch_size, epochs=3, shuffle=True, verbose=0).history, {}


def on_batches(model, case, batch_size):
    x, y = case.data()
    logs = [model.train_on_batch(x[:size], y[:size], return_dict=True) for size in (5, 5, 1)]
    history = {name: [log[name] for log in logs] for name in logs[0]}
    return history, {**model.test_on_batch(x, y, return_dict=True), "predicted": model.predict_on_batch(x)}


regression = partial(oracle.regression_data, EXAMPLES)
fractions = partial(custom.fractions, EXAMPLES)


@dataclasses.dataclass(frozen=True)
class Case:
    """A training program.

    Attributes:
        model: Returns the compiled model.
        data: Returns the examples as arrays.
        batches: Creates the input from the arrays and a batch size.
        train: Returns the training logs and the evaluation logs.
        reference: Returns the single-device model, if that is a different one.
        floatx: Keras' default dtype.
        tolerance: Largest allowed absolute difference.
        layouts: Layouts besides the four kinds of strategy that every case runs under.
        serial: Layouts in which one replica computes the whole batch. All others must be data-parallel.
    """

    model: Callable
    data: Callable = regression
    batches: Callable = uneven_batches
    train: Callable = fit_and_evaluate
    reference: Callable | None = None
    floatx: str = "float64"
    tolerance: float = oracle.TOLERANCE
    layouts: tuple[str, ...] = ()
    serial: tuple[str, ...] = ()


def variants(label, build, table, layouts=(), more=None, **arguments):
    """Returns a case for each entry of a table; `more` maps some of its keys to further layouts."""
    more = more or {}
    assert more.keys() <= table.keys()
    return {
        f"{label}: {name}": Case(partial(build, value), layouts=more.get(name, ()) + layouts, **arguments)
        for name, value in table.items()
    }


def weighted(data):
    return lambda: (*data(), np.linspace(0.1, 2.0, EXAMPLES))


def labelled(label):
    def data():
        x, _ = regression()
        return x, label(x, np.arange(EXAMPLES))

    return data


two_classes = labelled(lambda x, index: index % 2)
three_classes = labelled(lambda x, index: (index % 3 * (index > 2))[:, None])
plain = partial(models.dense_model, models.sgd)

# Every optimizer class with its defaults is in `recipes_optimizers`; these are the options and subclasses.
OPTIMIZERS = {
    "Adam with global_clipnorm": Case(
        partial(models.dense_model, lambda: keras.optimizers.Adam(0.01, global_clipnorm=0.05)),
        layouts=("workers 2x2", "workers 3", COLLECTIVES),
    ),
    **variants(
        "optimizer",
        models.dense_model,
        models.OPTIMIZERS,
        train=fit,
    ),
    **variants(
        "custom optimizer",
        custom.with_optimizer,
        custom.OWN_OPTIMIZERS,
        train=fit,
    ),
    **variants(
        "optimizer arguments",
        lambda case: optimizer_arguments.model_of(*case),
        {name: optimizer_arguments.CALLS[name] for name in ("positional", "one entry per variable", "mixin")},
        train=fit,
    ),
    # Activations are float16 (2**-11 relative), and weights move by at most 0.1 * gradient in each of 8 steps.
    "mixed precision": Case(
        models.mixed_precision,
        lambda: tuple(array.astype("float32") for array in regression()),
        floatx="float32",
        tolerance=8 * 0.1 * 2**-11,
        layouts=(COLLECTIVES,),
    ),
}

REDUCTIONS = {
    **variants(
        "weighted reduction",
        models.with_reduction,
        models.LOSSES,
        data=weighted(regression),
    ),
    **variants("reduction", models.with_reduction, models.LOSSES),
    **variants("reduction", plain, {"none": keras.losses.MeanSquaredError(reduction=None)}),
    **variants("compiled compute_average_loss", plain, models.AVERAGE_LOSSES),
    "ignored class": Case(partial(models.classifier, ignore_class=0), three_classes),
    "regularizer and sum of weights": Case(
        partial(models.classifier, reduction="mean_with_sample_weight"), weighted(three_classes)
    ),
    "regularizers and add_loss": Case(models.regularized),
    "add_loss of a sum": Case(partial(models.around, custom.SumsUp)),
    "several outputs": Case(models.several_outputs, models.several_outputs_data),
    "stateful metrics": Case(
        models.with_stateful_metrics,
        labelled(lambda x, index: (x[:, :1] > 0).astype("int32")),
        layouts=("mirrored 3",),
    ),
}

BATCH_WIDE_LOSSES = {
    "weighted Dice": Case(
        lambda: custom.compiled(keras.losses.Dice()),
        weighted(fractions),
        layouts=("mirrored 3", "workers 2x2", COLLECTIVES),
    ),
    "weighted custom __call__": Case(lambda: custom.compiled(custom.RatioOfSums()), weighted(fractions)),
    "weighted in-batch negatives": Case(
        partial(custom.compiled, custom.in_batch_negatives), weighted(fractions)
    ),
    **variants("loss", lambda loss: custom.compiled(loss()), custom.COMPILED_LOSSES, data=fractions),
    **variants(
        "batch-wide metrics",
        models.with_batch_wide_metrics,
        {"mse": "mse", "in-batch negatives": custom.in_batch_negatives, "sum": custom.sum_over_batch_size},
        data=fractions,
    ),
    # Its exponents are of order 100 (gamma 80), which amplifies rounding by that factor.
    "Circle": Case(
        lambda: custom.compiled(keras.losses.Circle()), two_classes, tolerance=100 * oracle.TOLERANCE
    ),
    **variants(
        "two outputs",
        lambda mixture: models.two_outputs(*mixture),
        models.MIXTURES,
        data=models.two_outputs_data,
    ),
}

CUSTOM_STEPS = {
    "compute_loss in the logs": Case(
        partial(models.built, models.ComputeLossInLogs), layouts=("workers 2x2",)
    ),
    "custom mean": Case(partial(models.built, models.HandMadeLoss)),
    "mean teacher": Case(partial(models.built, models.MeanTeacher), serial=(SEQUENTIAL,)),
    "custom compute_loss": Case(partial(models.built, custom.OwnComputeLoss, loss=None)),
    "GAN": Case(models.gan, train=fit, serial=SERVERS, layouts=("mirrored 3", COLLECTIVES)),
    **variants(
        "step",
        partial(custom.by_hand, counts=True),
        custom.STEP_LOSSES,
        train=fit,
    ),
    "eager step": Case(
        partial(custom.by_hand, custom.STEP_LOSSES["rows' losses over the batch size"], run_eagerly=True),
        train=fit,
        serial=SERVERS,
    ),
    **variants(
        "regularized step",
        partial(models.logging_step, logs_of=models.plain_log),
        models.STEP_LOSSES,
        train=fit,
    ),
    **variants(
        "step that logs its size",
        partial(models.logging_step, logs_of=models.log_with_rows),
        models.STEP_LOSSES,
        train=fit,
    ),
    **variants(
        "scaled step",
        models.logging_step,
        models.SCALED_LOSSES,
        train=fit,
    ),
    **variants(
        "two optimizers scale",
        custom.two_optimizers,
        {name: name for name in ("one loss for both", "the first", "the second", "each", "none")},
        train=fit,
    ),
    **variants(
        "collective",
        custom.with_collective,
        {name: loss for name, loss in custom.COLLECTIVES.items() if name != "all_gather of both sides"},
        more={"all_gather of negatives": ("workers 2x2",)},
        serial=(ROUNDS,),
        train=fit,
    ),
    "collective with static shapes": Case(
        partial(custom.with_collective, custom.COLLECTIVES["all_gather of negatives"]),
        batches=lambda arrays, size: tf.data.Dataset.from_tensor_slices(arrays).batch(
            size, drop_remainder=True
        ),
        train=fit,
        layouts=("mirrored 3", COLLECTIVES),
        serial=(ROUNDS,),
    ),
    "mean over gathered examples": Case(
        partial(custom.with_collective, custom.COLLECTIVES["all_gather of both sides"]), train=fit
    ),
    "summed in-batch negatives": Case(partial(models.built, models.SummedRetrieval, loss=None), train=fit),
}

DIVIDING = (MIRRORED, WORKERS, ROUNDS)
ANALYZED_STEPS = {
    "gathered compute_loss": Case(analyzed.towers, layouts=("mirrored 3", "workers 2x2", COLLECTIVES)),
    **variants(
        "analyzed",
        analyzed.step,
        analyzed.PARALLEL_LOSSES,
        train=fit,
    ),
    **variants(
        "analyzed",
        analyzed.step,
        analyzed.SEVERAL_EXCHANGES,
        more={"all_gather with offsets": ("mirrored 3",)},
        train=fit,
        serial=(ROUNDS,),
    ),
    **variants("analyzed", analyzed.step, analyzed.SERIAL_LOSSES, train=fit, serial=DIVIDING),
    **variants("analyzed", analyzed.step, analyzed.SPLIT_LOSSES, train=fit, serial=(ROUNDS,)),
    **variants("declared", analyzed.declared, analyzed.DECLARED, train=fit),
    **variants(
        "analyzed",
        lambda update: analyzed.step(update=update),
        analyzed.UPDATES,
        train=fit,
    ),
    **variants(
        "analyzed",
        lambda update: analyzed.step(update=update),
        analyzed.AVERAGES,
        train=fit,
        serial=(SEQUENTIAL,),
    ),
    **variants(
        "analyzed",
        lambda update: analyzed.step(update=update),
        analyzed.SERIAL_ON_SERVERS,
        train=fit,
        serial=SERVERS,
    ),
    "analyzed: perplexity": Case(
        partial(analyzed.step, update=analyzed.perplexity), train=fit, serial=(ROUNDS,)
    ),
    "analyzed: assigns variable.value": Case(
        partial(analyzed.step, update=analyzed.assigns_value),
        train=fit,
        serial=(ROUNDS,),
    ),
    "analyzed: variable in a compiled loss": Case(analyzed.variable_in_compiled_loss),
    "analyzed: wide outputs": Case(analyzed.wide_outputs),
    "analyzed: growing vocabulary": Case(analyzed.growing_vocabulary, analyzed.new_ids, serial=DIVIDING),
    "analyzed: large table after apply": Case(
        analyzed.large_table_after_apply, analyzed.new_ids, serial=(ROUNDS, SEQUENTIAL)
    ),
    "analyzed: bags": Case(partial(analyzed.bags, False), analyzed.bags_data, oracle.batched),
    "analyzed: mixed bags": Case(
        partial(analyzed.bags, True), analyzed.bags_data, oracle.batched, serial=DIVIDING
    ),
    "boundary: loss reads the model": Case(boundary.reads_the_model),
    "boundary: loss reads the model after a collective": Case(
        partial(boundary.reads_the_model, centers=True), serial=(ROUNDS,)
    ),
    "boundary: loss counts classes": Case(boundary.counts_classes, train=fit),
    **variants(
        "boundary: loss counts in a tf.Variable",
        boundary.counts_in_tf_variable,
        {kind.name: kind for kind in (tf.VariableAggregation.NONE, tf.VariableAggregation.SUM)},
        train=fit,
        serial=SERVERS,
    ),
    "boundary: static size in a loss": Case(
        boundary.static_negatives, batches=boundary.full_batches, train=fit
    ),
    "boundary: static branch": Case(
        lambda: boundary.network(boundary.CentersIfStatic()),
        batches=boundary.full_batches,
        train=fit,
        serial=(ROUNDS,),
    ),
    "boundary: attention over examples": Case(boundary.attention_over_examples, train=fit, serial=(ROUNDS,)),
    "boundary: softmax over examples": Case(boundary.softmax_over_examples, train=fit, serial=(ROUNDS,)),
    "boundary: assignment in a loop": Case(
        lambda: boundary.network(boundary.CountsInALoop()), tolerance=1e-9, train=fit, serial=SERVERS
    ),
    "boundary: assignment in a bounded loop": Case(
        lambda: boundary.network(boundary.CountsInALoop(bound=2)), tolerance=1e-9, train=fit, serial=SERVERS
    ),
    **variants("boundary", boundary.with_seeds, boundary.ONE_EXCHANGE, train=fit),
    **variants(
        "boundary",
        boundary.with_seeds,
        boundary.ON_WORKERS_ONLY,
        train=fit,
        serial=(ROUNDS,),
        layouts=("workers 2x2",),
    ),
    **variants(
        "boundary: in branches",
        boundary.with_update,
        boundary.IN_BRANCHES,
        train=fit,
        serial=SERVERS,
        layouts=("workers 2x2",),
    ),
    "boundary: queue": Case(partial(boundary.with_update, boundary.queue), train=fit, serial=(ROUNDS,)),
    "boundary: uneven prediction": Case(analyzed.step, train=boundary.predict_unevenly),
    "boundary: second dataset": Case(boundary.second_dataset, train=fit, serial=(MIRRORED, ROUNDS)),
    "boundary: eager switch": Case(boundary.eager_switch, train=boundary.fit_in_phases, serial=SERVERS),
    "boundary: changed loss": Case(
        lambda: boundary.network(loss=boundary.Switched()), train=boundary.fit_with_changed_loss
    ),
    "boundary: summed and ratio outputs": Case(
        boundary.summed_and_ratio, lambda: (regression()[0], (regression()[1],) * 2), oracle.batched
    ),
}

LAYERS = {
    "sparse gradients": Case(
        partial(models.with_table, keras.layers.Embedding),
        models.sequence_data,
        layouts=("workers 3", COLLECTIVES),
    ),
    "sparse gradients with steps_per_execution": Case(
        partial(models.in_executions, partial(models.with_table, keras.layers.Embedding)),
        models.sequence_data,
        layouts=(COLLECTIVES,),
    ),
    # Values are of order 1, and an epsilon of 1 amplifies nothing. Each of 8 steps moves them by 0.1 times one
    # 16-bit rounding per replica, or by a few float32 roundings.
    **{
        f"BatchNormalization in {policy}": Case(
            partial(models.normalized, policy),
            lambda: tuple(array.astype("float32") for array in regression()),
            train=fit,
            floatx="float32",
            tolerance=tolerance,
            layouts=(COLLECTIVES,),
            serial=(ROUNDS,),
        )
        for policy, tolerance in {
            "float32": 8 * 4 * 2**-24,
            "mixed_float16": 8 * 0.1 * 4 * 2**-11,
        }.items()
    },
    "SpectralNormalization": Case(
        partial(models.around, lambda: keras.layers.SpectralNormalization(keras.layers.Dense(3))),
        serial=(ROUNDS, SEQUENTIAL),
    ),
    "masked LSTM": Case(models.masked_lstm, models.sequence_data, layouts=("workers 2x2",)),
    # E[x^2] - E[x]^2 loses about two bits more than the two-pass formula, and 1 / sqrt(var + 1e-3) multiplies that
    # by at most 500.
    "synchronized BatchNormalization": Case(
        partial(models.around, partial(keras.layers.BatchNormalization, synchronized=True)),
        tolerance=500 * oracle.TOLERANCE,
        layouts=("workers 2x2", "mirrored 3", "workers 3"),
        serial=(ROUNDS,),
    ),
    **variants(
        "running maximum from",
        models.with_running_maximum,
        {"zeros": "zeros", "ones": "ones"},
    ),
}

INPUT_AND_LOOPS = {
    "reshuffled dataset": Case(
        plain,
        partial(oracle.regression_data, 13),
        lambda arrays, size: tf.data.Dataset.from_tensor_slices(arrays).shuffle(13, seed=5).batch(size),
        layouts=(COLLECTIVES,),
    ),
    "shuffled arrays": Case(plain, partial(oracle.regression_data, 11), train=fit_shuffled_arrays),
    "PyDataset with named inputs": Case(
        models.named_inputs,
        partial(oracle.regression_data, 11),
        models.Batches,
        layouts=(COLLECTIVES,),
    ),
    # A pass has four batches, so epochs begin in the middle of one.
    "steps_per_epoch": Case(
        plain,
        partial(oracle.regression_data, 15),
        lambda arrays, size: oracle.batched(arrays, size).repeat(),
        partial(fit_and_evaluate, epochs=3, steps_per_epoch=3, steps=5),
    ),
    "class_weight and validation": Case(
        partial(models.classifier, 2), two_classes, train=fit_with_class_weight
    ),
    "train_on_batch": Case(plain, train=on_batches, layouts=("workers 2x2", COLLECTIVES)),
    **variants(
        "compile",
        lambda options: plain(**options),
        {
            "steps_per_execution": {"steps_per_execution": 3},
        },
        reference=plain,
        layouts=(COLLECTIVES,),
    ),
    **variants(
        "compile",
        lambda options: plain(**options),
        {
            "run_eagerly": {"run_eagerly": True},
            "both": {"steps_per_execution": 3, "run_eagerly": True},
        },
        reference=plain,
        layouts=(COLLECTIVES,),
        serial=SERVERS,
    ),
}

GROUPS = {
    "optimizers": OPTIMIZERS,
    "reductions": REDUCTIONS,
    "batch-wide losses": BATCH_WIDE_LOSSES,
    "custom steps": CUSTOM_STEPS,
    "analyzed steps": ANALYZED_STEPS,
    "layers": LAYERS,
    "input and loops": INPUT_AND_LOOPS,
}
CASES = {name: case for cases in GROUPS.values() for name, case in cases.items()}
