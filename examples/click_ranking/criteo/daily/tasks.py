"""Trains on one day after another, each from the previous day's checkpoint, and exports the last model."""

import argparse
import math
import zlib
from collections.abc import Sequence

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from examples.click_ranking.criteo import files, serving, tasks
from examples.click_ranking.criteo.daily import journal
from examples.click_ranking.criteo.daily.model import Table, build_model, inputs_of
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState, warm_start

_SAMPLED_EXAMPLES = 16_384


def train(strategy: tf.distribute.Strategy, options: argparse.Namespace) -> None:
    """Trains the days of `options.days` that are not finished."""
    days = journal.read(options.directory)
    for pattern in journal.pending(options.days, days):
        days.append(_train_day(strategy, options, pattern, days))
        if tfdist_ext.cluster.resolve().is_chief:
            journal.write(options.directory, days)


def _tables_for(paths: Sequence[str], previous: Sequence[Table], options: argparse.Namespace) -> list[Table]:
    """Returns the previous tables, and one for the other columns that have a value in the first examples."""
    features, _ = next(iter(files.read(paths, _SAMPLED_EXAMPLES, None)))
    groups = [table.columns for table in previous]
    if new := set(np.flatnonzero(tf.reduce_any(features["ids"] != "", 0)).tolist()).difference(*groups):
        groups.append(sorted(new))
    rows_per_column = options.capacity / files.NUM_CATEGORIES
    return [
        Table(columns=group, rows=math.ceil(rows_per_column * len(group)), min_count=options.min_count)
        for group in groups
    ]


def _train_day(
    strategy: tf.distribute.Strategy, options: argparse.Namespace, pattern: str, days: Sequence[journal.Day]
) -> journal.Day:
    paths, is_chief = files.find(pattern), tfdist_ext.cluster.resolve().is_chief
    tables = _tables_for(paths, days[-1].tables if days else [], options)
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = build_model(tables)
        # The default accumulator and epsilon would dwarf the gradient of a rare ID.
        optimizer = keras.optimizers.Adagrad(0.01, initial_accumulator_value=0.0, epsilon=1e-9)
        model.compile(optimizer, "binary_crossentropy", metrics=[keras.metrics.AUC(2000, name="auc")])

    def read_shard(context: tf.distribute.InputContext) -> tf.data.Dataset:
        shard = context.num_input_pipelines, context.input_pipeline_id
        batches = files.read(paths, options.batch_size, None, shard)
        return batches.map(lambda features, labels: (inputs_of(tables, features), labels))

    # With the checksum, a day that replaces an unfinished one does not resume from its checkpoints.
    name = f"checkpoints/day-{len(days) + 1}-{zlib.crc32(pattern.encode()):08x}"
    auc = tf.Variable(0.0)
    # tfdist_ext: a checkpoint has the IDs and rows that changed, the input position, and here also the AUC.
    state = TrainingState(model, strategy.distribute_datasets_from_function(read_shard), auc=auc)
    manager = TrainingCheckpointManager(
        state, f"{options.directory}/{name}", save=EverySteps(options.save_every), incremental=True
    )
    restored = manager.restore_or_initialize()
    if restored is None and days:
        # tfdist_ext: loads the weights, IDs and optimizer slots by name. A new table stays empty.
        warm_start(model, f"{options.directory}/{days[-1].checkpoints}", slots=True)
        auc.assign(model.evaluate(strategy.distribute_datasets_from_function(read_shard), verbose=0)[1])
        for table in tables if options.forget else ():
            # tfdist_ext: erases the rows and optimizer slots of these IDs.
            model.get_layer(table.name).remove(options.forget)
    if is_chief:
        print(f"day {len(days) + 1}: training on {pattern} from step {state.step}", flush=True)
    callbacks = [manager.keras_callback()]
    if options.kill_at_step and pattern == options.days[-1] and restored is None and is_chief:
        callbacks.append(tasks.kill_callback(manager, options.kill_at_step))
    history = model.fit(state.dataset, shuffle=False, callbacks=callbacks, verbose=0).history
    if not np.isfinite(history["loss"][-1]):
        raise FloatingPointError(
            f"Training diverged on {pattern}. Delete {options.directory}/{name}, and train again with a lower "
            "learning rate or without that day."
        )
    # tfdist_ext: every worker calls `statistics`, because each holds a part of the table.
    statistics = {t.name: model.get_layer(t.name).statistics() for t in tables if t.min_count}
    return journal.Day(
        pattern=pattern,
        checkpoints=name,
        tables=tables,
        auc=float(auc) if days else None,
        statistics=statistics,
    )


def report(days: Sequence[journal.Day]) -> None:
    """Prints each day's AUC on the next day, and the state of its tables."""
    print("day  next-day AUC  table       occupied  capacity  admissions  evictions")
    for number, day in enumerate(days, 1):
        auc = f"{days[number].auc:.4f}" if days[number:] else "-"
        for name, counts in day.statistics.items():
            columns = "{occupied:8}  {capacity:8}  {admissions:10}  {evictions:9}".format(**counts)
            print(f"{number:3}  {auc:>12}  {name:10}  {columns}")


def export(options: argparse.Namespace) -> None:
    """Writes the model of the last finished day as SavedModels that take raw features."""
    if not (days := journal.read(options.directory)):
        raise FileNotFoundError(f"There is no finished day to export in {options.directory}.")
    serving.export(
        lambda: build_model(days[-1].tables),
        lambda counts, categories: inputs_of(days[-1].tables, files.features_of(counts, categories, None)),
        f"{options.directory}/{days[-1].checkpoints}",
        options,
    )
