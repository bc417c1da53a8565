"""A program for elastic launchers, whose weights count how often each example was applied.

Usage: `python -m tests.tools.launch.supervision.elastic_program DIRECTORY FAULT`.
"""

import json
import os
import pathlib
import signal
import sys
import time

EPOCHS = 3
_NUM_ROWS, _BATCH_SIZE = 60, 6
_FAULT_STEP = 13
_DEADLINE_SECONDS = 150


def _await(path):
    _wait_until(path.exists)


def _wait_until(condition):
    deadline = time.monotonic() + _DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(127)  # No launcher restarts this.
        time.sleep(0.05)


def lose_ray_actor(directory, mode):
    """Worker 0 kills its Ray actor in the first attempt. Returns the attempt and the number of workers."""
    from tfdist_ext._src.cluster.lifecycle import elastic_launch

    config, attempt = json.loads(os.environ["TF_CONFIG"]), int(os.environ["TFDIST_RESTART_COUNT"])
    index, size = int(config["task"]["index"]), len(config["cluster"]["worker"])
    elastic_launch.announce(mode)
    if not attempt:
        pathlib.Path(directory, f"ready-{index}").touch()
        for other in range(size):
            _await(pathlib.Path(directory, f"ready-{other}"))
        if index == 0:
            os.kill(os.getppid(), signal.SIGKILL)
        _await(pathlib.Path(directory, "continue"))
    return attempt, size


def train(directory, fault):
    """Trains with one fault, and returns the distinct counts.

    Args:
        directory: For checkpoints and marks.
        fault: "rejoin" kills worker 0 and waits for its return; "restart" kills it in restart mode; "kill all" kills
            every worker; "freeze" stops worker 0; "export" fails on worker 0 after training, and "kill export" kills
            the leader there; "none".
    """
    import keras
    import numpy as np
    import tensorflow as tf

    import tfdist_ext
    from tests.parameter_server.jobs import counting
    from tfdist_ext import events
    from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

    config, attempt = json.loads(os.environ["TF_CONFIG"]), int(os.environ.get("TFDIST_RESTART_COUNT", 0))
    index, sizes = int(config["task"]["index"]), []
    killed = pathlib.Path(directory, f"killed-{index}")
    is_victim = not killed.exists() and not attempt and fault not in ("none", "export", "kill export")
    is_victim = is_victim and (index == 0 or fault == "kill all")
    events.subscribe(
        lambda name, fields: name == "membership_changed" and sizes.append(len(fields["members"]))
    )

    class Fault(keras.callbacks.Callback):
        def state_dict(self):
            return {}

        def load_state_dict(self, state):
            pass

        def on_train_batch_end(self, batch, logs=None):
            step = int(self.model.optimizer.iterations)
            if is_victim and step == _FAULT_STEP:
                manager.wait()
                killed.touch()
                os.kill(os.getpid(), signal.SIGSTOP if fault == "freeze" else signal.SIGKILL)
            if fault == "rejoin" and step > _FAULT_STEP and sizes[-1] < 3 and strategy.is_leader:
                # The leader admits the restarted worker at the next step.
                _wait_until(strategy.extended.job.session.waiting.admissible)

    elastic = tfdist_ext.Elastic(min_workers=2, restart=True) if fault == "restart" else None
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(elastic=elastic)
    model = counting.counting_model(strategy, _NUM_ROWS)
    examples = np.eye(_NUM_ROWS, dtype="float32"), np.zeros([_NUM_ROWS, 1], "float32")
    state = TrainingState(model, tf.data.Dataset.from_tensor_slices(examples).batch(_BATCH_SIZE))
    manager = TrainingCheckpointManager(state, f"{directory}/checkpoints", save=EverySteps(5))
    if fault != "none":
        # A job may start without a late worker, which would then miss its fault.
        pathlib.Path(directory, f"ready-{attempt}-{index}").touch()
        for other in range(len(config["cluster"]["worker"])):
            _await(pathlib.Path(directory, f"ready-{attempt}-{other}"))
    model.fit(
        state.dataset, epochs=EPOCHS, verbose=0, shuffle=False, callbacks=[Fault(), manager.keras_callback()]
    )
    if fault == "export" and index == 0:
        raise OSError("The export failed.")
    if fault == "kill export" and strategy.is_leader:
        os.kill(os.getpid(), signal.SIGKILL)
    workers = sizes[-1] if sizes else len(config["cluster"]["worker"])
    return {"counts": counting.counts(model), "attempt": attempt, "workers": workers}


def train_on_servers(directory):
    """Trains on parameter servers with a spare, kills worker 0, and returns the distinct counts."""
    from tests.parameter_server.jobs import counting

    task = json.loads(os.environ["TF_CONFIG"])["task"]
    pathlib.Path(directory, f"pid-{task['type']}-{task['index']}").write_text(str(os.getpid()))
    strategy = counting.strategy_of_all()
    model = counting.counting_model(strategy, _NUM_ROWS)
    pid = int(pathlib.Path(directory, "pid-worker-0").read_text())
    kill = counting.At({3: lambda: os.kill(pid, signal.SIGKILL)})
    model.fit(counting.rows(_NUM_ROWS, 0.02), epochs=EPOCHS, verbose=0, shuffle=False, callbacks=[kill])
    return {"counts": counting.counts(model)}


if __name__ == "__main__":
    result = train_on_servers(sys.argv[1]) if sys.argv[2] == "servers" else train(*sys.argv[1:])
    sys.stdout.write(json.dumps(result) + "\n")
