"""Which programs were found to differ from one device? The smallest of each fault that was mended since."""

from tests.conformance.fuzz.programs import Program

FOUND = {
    "a batch given whole, without weights, with fewer rows than replicas, and rows that are masked": Program(
        layers=("masked rows",), rows=1, batch_size=1, before="train_on_batch"
    ),
    "a loss by hand that is no mean and no sum, on a batch given whole without weights": Program(
        step="ratio by hand", rows=1, batch_size=3, before="train_on_batch"
    ),
    "a layer of one's own that centres the batch": Program(layers=("centered",), end="predict"),
    "the same behind a table of words": Program(inputs="words", layers=("centered",)),
    "the same behind ids of which some are padding": Program(inputs="masked ids", layers=("centered",)),
    "an operation that centres the batches of a round": Program(
        strategy="servers", policy="Synchronous()", layers=("centered by operations",), rows=12, batch_size=3
    ),
    "a loss that needs all rows, where a layer adds one too": Program(
        layers=("activity regularizer",), loss="root_of_mean"
    ),
    "replicas that communicate in a layer behind one that adds a loss": Program(
        layers=("activity regularizer", "synchronized batch norm")
    ),
    "a batch given whole that one replica computes, where replicas communicate in a layer": Program(
        layers=("centered by operations", "synchronized batch norm"), before="train_on_batch"
    ),
    "an epoch whose steps end in the midst of an execution": Program(
        strategy="servers", steps_per_execution=3, steps_per_epoch=1
    ),
    "random numbers behind the end of data whose length nobody knows": Program(
        strategy="servers", layers=("noise",), input="generator", epochs=2
    ),
    "a regularizer beside a sum, in a round that has fewer pushes": Program(
        strategy="servers", policy="Synchronous()", layers=("regularized",), rows=4, batch_size=4,
        loss='keras.losses.MeanSquaredError(reduction="sum")',
    ),
    "a loss of activities beside one that is divided by its weights, in a round": Program(
        strategy="servers", policy="Synchronous()", layers=("activity regularizer",), rows=11, batch_size=4,
        loss='keras.losses.MeanSquaredError(reduction="mean_with_sample_weight")', sample_weight="zeros",
    ),
    "a layer that adds a sum to a mean, with nothing to train below it": Program(
        layers=("sum loss",), rows=4, batch_size=4
    ),
    "the same in a round": Program(
        strategy="servers", policy="Synchronous()", layers=("dense", "sum loss"), rows=11, batch_size=4
    ),
    "a layer that adds up numbers whose sum is zero as long as nothing is trained": Program(
        layers=("group norm", "counting"), rows=4, batch_size=4, end="train_on_batch"
    ),
    "several outputs, whose losses are logged, in rounds of steps that run as a whole": Program(
        strategy="servers", policy="Synchronous()", layers=("spectral norm",), outputs="list", rows=7, batch_size=1
    ),
    "words that one replica needs from all workers": Program(
        strategy="workers", inputs="words", layers=("centered by operations",), rows=4, batch_size=4
    ),
}  # fmt: skip
