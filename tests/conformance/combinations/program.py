"""Trains a `Job` for four steps, under its strategy or on one device."""

import contextlib
import pathlib
import traceback
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.conformance.combinations.features import Job
from tfdist_ext import layers
from tfdist_ext._src.checkpoint.format import chains
from tfdist_ext._src.checkpoint.tensors import row_changes
from tfdist_ext._src.sharding import large_tables
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

NUM_EXAMPLES, GLOBAL_BATCH_SIZE = 16, 4
# Each ID occurs once, because repeated IDs are a documented difference from one device.
IDS = np.arange(NUM_EXAMPLES, dtype="int32")[:, None]
LABELS = np.random.default_rng(0).normal(size=(NUM_EXAMPLES, 2)).astype("float32")


def make_strategy(job):
    if job.strategy == "mirrored":
        return tfdist_ext.MirroredStrategy()
    elastic = tfdist_ext.Elastic(min_workers=2, restart=job.restart) if job.elastic else None
    if job.on_servers:
        return tfdist_ext.ParameterServerStrategy(
            tfdist_ext.cluster.in_process(num_workers=2, num_ps=2),
            update_policy=tfdist_ext.Synchronous() if job.strategy == "rounds" else tfdist_ext.Asynchronous(),
            transfer_dtype=job.transfer_dtype,
            elastic=elastic,
            shard_tables=job.shard_tables,
        )
    return tfdist_ext.MultiWorkerMirroredStrategy(
        all_reduce=job.all_reduce,
        compression=tfdist_ext.TopK(fraction=0.5) if job.compression else None,
        transfer_dtype=job.transfer_dtype,
        shard_optimizer=job.shard_optimizer,
        shard_weights=job.shard_weights,
        shard_tables=job.shard_tables,
        layout=tfdist_ext.Layout(tensor=job.tensor, pipeline=job.pipeline),
        elastic=elastic,
    )


class ThreeColumns(keras.Layer):
    def call(self, ids):
        return keras.ops.tile(ids, (1, 3))


def make_collection():
    def table(rows, seed, **options):
        initializer = keras.initializers.RandomNormal(stddev=0.5, seed=seed)
        return layers.TableConfig(rows, 4, initializer=initializer, **options)

    tables = {
        "a": table(NUM_EXAMPLES, 1),
        "b": table(NUM_EXAMPLES + 3, 4),
        "raw": table(NUM_EXAMPLES // 2, 5, raw_ids=True, eviction=None),
    }
    return layers.EmbeddingCollection(tables, concatenate=True)


def make_blocks(job):
    def weight(prefix, seed):
        return {
            f"{prefix}_initializer": keras.initializers.RandomNormal(stddev=0.5, seed=seed),
            f"{prefix}_regularizer": keras.regularizers.L2(0.1) if job.model == "regularizers" else None,
            f"{prefix}_constraint": keras.constraints.MaxNorm(1) if job.model == "constraints" else None,
        }

    if job.model == "dynamic":  # The last two steps train the fallback row.
        table = layers.DynamicEmbedding(
            NUM_EXAMPLES // 2,
            4,
            eviction=None,
            embeddings_initializer=keras.initializers.RandomNormal(stddev=0.5, seed=1),
            shard_over_workers=job.sharded_table and not job.on_servers,
        )
    elif job.model == "collection":
        table = make_collection()
    elif job.sharded_table or job.model == "lazy":
        options = {
            "shard_over_workers": job.sharded_table and not job.on_servers,
            "lazy": job.model == "lazy",
        }
        table = layers.ShardedEmbedding(NUM_EXAMPLES, 4, **options, **weight("embeddings", 1))
    else:
        table = keras.layers.Embedding(NUM_EXAMPLES, 4, **weight("embeddings", 1))
    is_split = job.tensor > 1
    return [
        keras.Input((1,), dtype="int32"),
        *([ThreeColumns()] if job.model == "collection" else []),
        table,
        keras.layers.Flatten(),
        *([keras.layers.BatchNormalization(synchronized=True)] if job.model == "normalization" else []),
        (layers.ColumnParallelDense if is_split else keras.layers.Dense)(8, "tanh", **weight("kernel", 2)),
        (layers.RowParallelDense if is_split else keras.layers.Dense)(2, **weight("kernel", 3)),
    ]


def make_optimizer(job):
    if job.optimizer == "lamb":
        return keras.optimizers.Lamb(0.05)
    if job.model == "collection":  # It has a compiled update.
        return keras.optimizers.Adagrad(0.1)
    options = {
        "accumulation": {"gradient_accumulation_steps": 2},
        "clipping": {"global_clipnorm": 0.5, "weight_decay": 0.1, "use_ema": True, "ema_momentum": 0.5},
    }
    # Momentum has slots, and unlike Adam it does not hide the scale of a gradient.
    optimizer = keras.optimizers.SGD(0.1, momentum=0.5, **options.get(job.optimizer, {}))
    return keras.optimizers.LossScaleOptimizer(optimizer) if job.optimizer == "loss scaling" else optimizer


def in_batch_loss(labels, outputs):
    scores = tf.matmul(outputs, labels, transpose_b=True)
    return tf.reduce_logsumexp(scores, axis=1) - tf.reduce_sum(outputs * labels, axis=1)


def apply_loss(model, batch, reduce):
    with tf.GradientTape() as tape:
        loss = reduce(tf.reduce_mean(tf.square(model(batch[0], training=True) - batch[1]), axis=1))
    model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
    return loss


def make_model(job):
    base = tfdist_ext.PipelineModel if job.pipeline > 1 else keras.Sequential

    class WithCustomStep(base):
        def train_step(self, data):
            return {"loss": apply_loss(self, data, tf.reduce_mean)}

    class WithMixup(WithCustomStep):
        def train_step(self, data):
            ids, labels = data
            return super().train_step((tf.roll(ids, 1, 0), 0.75 * tf.roll(labels, 1, 0) + 0.25 * labels))

    class WithBranch(base):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(self(data[0], training=True) - data[1]))
            gradients = tape.gradient(loss, self.trainable_variables)

            def update():
                self.optimizer.apply(gradients, self.trainable_variables)

            tf.cond(tf.reduce_sum(data[0]) != 22, update, lambda: None)  # Skips the second batch.
            return {"loss": loss}

    kinds = {"train_step": WithCustomStep, "mixup": WithMixup, "branch": WithBranch}
    model = kinds.get(job.model, base)(make_blocks(job))
    model.compile(
        make_optimizer(job),
        in_batch_loss if job.model == "in-batch loss" else "mse",
        jit_compile=job.execution == "xla",
        run_eagerly=job.execution == "eager",
        steps_per_execution=2 if job.execution == "several steps" else 1,
    )
    return model


class Batches(keras.utils.PyDataset):
    shard_across_workers = True

    def __init__(self, size):
        super().__init__()
        self.size = size

    def __len__(self):
        return NUM_EXAMPLES // self.size

    def __getitem__(self, index):
        part = slice(index * self.size, (index + 1) * self.size)
        return IDS[part], LABELS[part]


def write_files(folder):
    """Writes two files of IDs, each with one worker's half of every global batch."""
    halves = IDS.reshape(-1, 2, GLOBAL_BATCH_SIZE // 2)
    for index in range(2):
        np.savetxt(f"{folder}/{index}.txt", halves[:, index].ravel(), fmt="%d")


def read_files(folder):
    def parse(line):
        number = tf.strings.to_number(line, tf.int32)
        return number[None], tf.gather(LABELS, number)

    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.FILE
    files = tf.data.Dataset.from_tensor_slices([f"{folder}/{index}.txt" for index in range(2)])
    lines = files.interleave(tf.data.TextLineDataset, cycle_length=2, block_length=GLOBAL_BATCH_SIZE // 2)
    return lines.map(parse).with_options(options)


def make_input(job, strategy, folder):
    # On parameter servers a batch is one worker's, and a round has two of them.
    size = GLOBAL_BATCH_SIZE // 2 if job.on_servers else GLOBAL_BATCH_SIZE

    def examples():
        return (
            read_files(folder) if job.input == "files" else tf.data.Dataset.from_tensor_slices((IDS, LABELS))
        )

    def own_batches(context):
        batches = examples().batch(context.get_per_replica_batch_size(size))
        return batches.shard(context.num_input_pipelines, context.input_pipeline_id)

    if job.input == "function":
        return strategy.distribute_datasets_from_function(own_batches)
    return Batches(size) if job.input == "py_dataset" else examples().batch(size)


def custom_loop(job, strategy, model, dataset):
    dataset = strategy.experimental_distribute_dataset(dataset)
    with strategy.scope():
        model.optimizer.build(model.trainable_variables)
    if job.on_servers:
        coordinator = tfdist_ext.ClusterCoordinator(strategy)
        iterator = iter(coordinator.create_per_worker_dataset(dataset))

        def scheduled(iterator):
            return apply_loss(model, next(iterator), tf.reduce_mean)

        for _ in range(4 if job.strategy == "rounds" else 8):  # A round is one scheduled step.
            coordinator.schedule(scheduled, args=(iterator,))
        return coordinator.join()

    def replica_step(batch):
        return apply_loss(model, batch, lambda losses: tf.reduce_sum(losses) / GLOBAL_BATCH_SIZE)

    step = tf.function(lambda batch: strategy.run(replica_step, args=(batch,)))
    for batch in dataset:
        step(batch)


@mock.patch.object(row_changes, "MIN_TRACKED_BYTES", 1)
@mock.patch.object(chains, "is_worthwhile", lambda *sizes: True)
def fit_incrementally(model, data, folder):
    """Trains with every variable tracked, and extends the chain after a restore."""
    state = TrainingState(model, data)
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(1), incremental=True)
    model.fit(state.dataset, shuffle=False, verbose=0, callbacks=[manager.keras_callback()])
    manager.restore_or_initialize()
    manager.save()
    manager.wait()


def train(job, strategy, model, folder):
    data, callbacks = make_input(job, strategy, folder), []
    if job.loop == "custom":
        return custom_loop(job, strategy, model, data)
    if job.loop == "train_on_batch":
        return [
            model.train_on_batch(*batch) for batch in map(Batches(GLOBAL_BATCH_SIZE).__getitem__, range(4))
        ]
    if job.saving == "incremental":
        return fit_incrementally(model, data, f"{folder}/saved")
    if job.saving == "backup":
        callbacks = [keras.callbacks.BackupAndRestore(f"{folder}/backup")]
    elif job.saving in ("checkpoint", "iterator"):
        state = TrainingState(
            model, data, input_position="iterator" if job.saving == "iterator" else "replay"
        )
        data, callbacks = (
            state.dataset,
            [TrainingCheckpointManager(state, f"{folder}/saved").keras_callback()],
        )
    model.fit(data, shuffle=False, verbose=0, callbacks=callbacks)


def save(job, model, folder):
    """Saves the model on every worker, and returns whether that used a collective."""
    group = tfdist_ext.collectives.ProcessGroup
    with mock.patch.object(group, "_submit", autospec=True, side_effect=group._submit) as submit:
        if job.saving == "keras":
            model.save(f"{folder}/saved.keras")
        elif job.saving == "saved_model":
            tf.saved_model.save(model, f"{folder}/saved")
    return submit.called


def is_raised_by_a_check(error):
    """Returns whether a `raise` statement of the package is the origin of an error."""
    while error.__context__ is not None and type(error.__context__) is type(error):
        error = error.__context__  # Keras and AutoGraph raise a copy.
    origin = traceback.extract_tb(error.__traceback__)[-1]
    package = pathlib.Path(tfdist_ext.__file__).parent
    return pathlib.Path(origin.filename).is_relative_to(package) and origin.line.startswith("raise ")


@contextlib.contextmanager
def whole_tracebacks():
    keras.config.disable_traceback_filtering()
    tf.debugging.disable_traceback_filtering()
    try:
        yield
    finally:
        keras.config.enable_traceback_filtering()
        tf.debugging.enable_traceback_filtering()


@mock.patch.object(large_tables, "MIN_TABLE_BYTES", 1)
def run(fields, folder):
    """Runs on every worker. Returns the error of a check that rejects the job, or what it has trained."""
    job = Job(**fields)
    with whole_tracebacks():
        try:
            strategy = make_strategy(job)
            with strategy.scope():
                model = make_model(job)
            train(job, strategy, model, folder)
            saves_together = save(job, model, folder)
        except (ValueError, NotImplementedError) as error:
            if not is_raised_by_a_check(error):
                raise
            return {"error": str(error)}
    return {
        "weights": model.get_weights(),
        "saves_together": saves_together,
        "restarts": job.elastic and not job.on_servers and strategy.elastic_job is None,
        "ignores_xla": job.execution == "xla" and not model.jit_compile,
    }


def reference(fields):
    """Returns the weights before and after plain Keras has trained the same model on the global batches."""
    job = Job(**fields)
    model = make_model(job)
    model.optimizer.build(model.trainable_variables)  # Keras cannot do that inside `tf.cond`.
    before = model.get_weights()
    model.fit(make_input(job, None, None), shuffle=False, verbose=0)
    return before, model.get_weights()


def restored(fields, folder):
    """Returns the weights that a process without a strategy reads from what a job has saved."""
    job = Job(**fields)
    if job.saving == "keras":
        return keras.models.load_model(f"{folder}/saved.keras", compile=False).get_weights()
    if job.saving == "saved_model":
        loaded = tf.saved_model.load(f"{folder}/saved")
        return [variable.numpy() for variable in loaded.signatures["serving_default"].variables]
    model = make_model(job)
    manager = TrainingCheckpointManager(TrainingState(model), f"{folder}/saved")
    path = manager.restore_or_initialize().path
    newest = manager.directory.newest_first()[0]
    assert path == newest.path and bool(newest.bases) == (job.saving == "incremental")
    return model.get_weights()
