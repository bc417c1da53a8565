"""The keywords under which programs save counters in a `tf.train.Checkpoint`, in order of precedence."""

EPOCH_NAMES = (
    "epoch",
    "current_epoch",
    "epoch_counter",
    "initial_epoch",
    "start_epoch",
    "last_epoch",
    "epochs",
)
STEP_NAMES = ("step", "global_step")
