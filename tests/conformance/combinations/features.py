"""The rows and columns of the table. A feature is a set of fields of `Job`; a cell applies those of two features."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Job:
    """One training program. The defaults are a plain `fit` on two synchronous workers."""

    strategy: str = "workers"
    # Arguments of `MultiWorkerMirroredStrategy`.
    all_reduce: str | None = None
    elastic: bool = False
    restart: bool = False
    shard_optimizer: bool = False
    shard_weights: bool = False
    shard_tables: bool = False
    tensor: int = 1
    pipeline: int = 1
    compression: bool = False
    transfer_dtype: str | None = None
    # The model and its optimizer.
    sharded_table: bool = False
    model: str = "plain"
    optimizer: str = "plain"
    execution: str = "graph"
    # How it is trained and saved.
    loop: str = "fit"
    input: str = "dataset"
    saving: str | None = None

    @property
    def on_servers(self):
        return self.strategy in ("rounds", "asynchronous")

    @property
    def has_arguments(self):
        """Whether the strategy has all arguments that the job passes."""
        is_split = self.shard_optimizer or self.shard_weights or self.tensor * self.pipeline > 1
        if self.all_reduce or self.compression or is_split:
            return self.strategy == "workers"
        return self.strategy != "mirrored" or not (self.elastic or self.transfer_dtype or self.shard_tables)

    @property
    def is_exact(self):
        """Whether the documentation promises the weights of one device."""
        is_lossy = self.compression or self.transfer_dtype
        return not (is_lossy or self.strategy == "asynchronous" or self.model == "lazy")

    @property
    def num_processes(self):
        if self.strategy != "workers":
            return 1
        # An optimizer is sharded over the copies of a model, so there must be two of them.
        return max(2, self.tensor * self.pipeline * (2 if self.shard_optimizer else 1))


_COLLECTIVES = {"all_reduce": "tensorflow"}
_TABLE = {"sharded_table": True}

COLUMNS = {
    "Mirrored": {"strategy": "mirrored"},
    "Multi-worker": {},
    "TF collectives": _COLLECTIVES,
    "MPI": {"all_reduce": "mpi"},
    "Elastic": {"elastic": True},
    "Sharded optimizer": {"shard_optimizer": True},
    "Sharded weights": {"shard_weights": True},
    "Tensor parallel": {"tensor": 2},
    "Pipeline": {"pipeline": 2},
    "Top-k": {"compression": True},
    "16-bit": {"transfer_dtype": "bfloat16"},
    "Sharded table": _TABLE,
    "PS sync": {"strategy": "rounds"},
    "PS sync, sharded table": {"strategy": "rounds", **_TABLE},
    "PS async": {"strategy": "asynchronous"},
}

ROWS = {
    "`fit`": {},
    '`all_reduce="tensorflow"`': _COLLECTIVES,
    '`all_reduce="mpi"`': COLUMNS["MPI"],
    "`elastic`": COLUMNS["Elastic"],
    "`shard_optimizer`": COLUMNS["Sharded optimizer"],
    "`shard_weights`": COLUMNS["Sharded weights"],
    "`Layout(tensor=2)`": COLUMNS["Tensor parallel"],
    "`Layout(pipeline=2)`": COLUMNS["Pipeline"],
    "`compression`": COLUMNS["Top-k"],
    "`transfer_dtype`": COLUMNS["16-bit"],
    "Sharded table": _TABLE,
    "`lazy` table": {"model": "lazy"},
    "`DynamicEmbedding`": {"model": "dynamic"},
    "`EmbeddingCollection`": {"model": "collection"},
    "`shard_tables`": {"shard_tables": True, "sharded_table": False},
    "Weight regularizers": {"model": "regularizers"},
    "Weight constraints": {"model": "constraints"},
    "Synchronized `BatchNormalization`": {"model": "normalization"},
    "Loss that compares examples": {"model": "in-batch loss"},
    "Custom `train_step`": {"model": "train_step"},
    "Mixup in `train_step`": {"model": "mixup"},
    "Update in `tf.cond`": {"model": "branch"},
    "Loss scaling": {"optimizer": "loss scaling"},
    "Gradient accumulation": {"optimizer": "accumulation"},
    "Clipping, weight decay, `use_ema`": {"optimizer": "clipping"},
    "Lamb": {"optimizer": "lamb"},
    "`jit_compile`": {"execution": "xla"},
    "`run_eagerly`": {"execution": "eager"},
    "`steps_per_execution`": {"execution": "several steps"},
    "Custom loop": {"loop": "custom"},
    "`train_on_batch`": {"loop": "train_on_batch"},
    "Dataset function": {"input": "function"},
    "`FILE` sharding": {"input": "files"},
    "`shard_across_workers`": {"input": "py_dataset"},
    "Checkpoint, restored by an evaluator": {"saving": "checkpoint"},
    "Incremental checkpoint": {"saving": "incremental"},
    '`input_position="iterator"`': {"saving": "iterator"},
    "`BackupAndRestore`": {"saving": "backup"},
    "`model.save`": {"saving": "keras"},
    "`tf.saved_model.save`": {"saving": "saved_model"},
}


def job_of(row, column):
    """Returns the job of a cell, or None if its row and its column give one argument different values."""
    fields = {**COLUMNS[column], **ROWS[row]}
    return Job(**fields) if COLUMNS[column].items() <= fields.items() else None
