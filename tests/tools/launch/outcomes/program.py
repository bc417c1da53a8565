"""A training script whose weights count how often each example was applied, and which pauses for a disturbance.

Usage: `python -m tests.tools.launch.outcomes.program DIRECTORY KIND PAUSE`,
where `PAUSE` is `fit`, `export` or `never`.
The files in `DIRECTORY` connect it to the test:

- `starts` gets a line with the task and the process ID at each start.
- The leader writes its task to `paused`, and continues when `go` exists. `evicted-TASK` names a task that got SIGTERM.
- A task raises an exception at its next step if `crash-TASK` exists, which it removes, or if `broken-TASK` does.
- The leader writes the distinct counts to `export` after training.
"""

import json
import os
import pathlib
import sys
import time

EPOCHS = 3
_NUM_ROWS, _BATCH_SIZE, _PAUSE_STEP = 60, 6, 13
_DEADLINE_SECONDS = 600


def wait_until(condition):
    deadline = time.monotonic() + _DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            os._exit(127)  # No scheduler restarts this.
        time.sleep(0.05)


def write(path, text):
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def main(folder, kind, pause_at):
    os.environ["TFDIST_EXT_UNRESPONSIVE_TIMEOUT_SECONDS"] = "30"
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist_ext
    from tests.parameter_server.jobs import counting
    from tfdist_ext import events
    from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

    cluster, members = tfdist_ext.cluster.resolve(), []
    task = str(cluster.task)
    with (folder / "starts").open("a") as starts:
        starts.write(f"{task} {os.getpid()}\n")
    events.subscribe(lambda name, fields: name == "membership_changed" and members.append(fields["members"]))
    if kind == "servers":
        strategy = tfdist_ext.ParameterServerStrategy()
    else:
        strategy = tfdist_ext.MultiWorkerMirroredStrategy()

    def is_leader():
        return kind == "servers" or strategy.is_leader

    def pause(place):
        if place == pause_at and is_leader() and not (folder / "paused").exists():
            manager.wait()
            write(folder / "paused", task)
            wait_until((folder / "go").exists)
            if (
                folder / "evicted-ps:0"
            ).exists():  # Training could otherwise end before the chief's next poll.
                wait_until(lambda: strategy.stop_was_requested)

    class Disturbances(keras.callbacks.Callback):
        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            pass

        def on_train_batch_end(self, batch, logs=None):
            step = int(self.model.optimizer.iterations)
            if kind == "elastic" and len(members[-1]) < 2 and not (folder / "paused").exists():
                # An elastic job may start without a late worker, which would then miss its disturbance.
                wait_until(strategy.extended.job.session.waiting.admissible)
            if step >= _PAUSE_STEP:
                pause("fit")
            if (folder / f"crash-{task}").exists() or (folder / f"broken-{task}").exists():
                (folder / f"crash-{task}").unlink(missing_ok=True)
                raise ValueError("The program has a bug.")

    model = counting.counting_model(strategy, _NUM_ROWS)
    examples = np.eye(_NUM_ROWS, dtype="float32"), np.zeros([_NUM_ROWS, 1], "float32")
    state = TrainingState(model, tf.data.Dataset.from_tensor_slices(examples).batch(_BATCH_SIZE))
    manager = TrainingCheckpointManager(state, folder / "checkpoints", save=EverySteps(4))
    callbacks = [Disturbances(), manager.keras_callback()]
    model.fit(state.dataset, epochs=EPOCHS, verbose=0, shuffle=False, callbacks=callbacks)
    if is_leader():
        pause("export")
        write(folder / "export", json.dumps(counting.counts(model)))


if __name__ == "__main__":
    main(pathlib.Path(sys.argv[1]), *sys.argv[2:])
