"""What the chief runs while the test kills or stops tasks during executions."""

import os
import random
import signal
import threading

import keras

import tfdist_ext
from tests.parameter_server.in_process.execution_programs import recording, witness
from tests.parameter_server.jobs.counting import At, listening_to_events, rows, say, send, strategy_of_all

POLICIES = {
    "bounded": tfdist_ext.BoundedStaleness(3),
    "asynchronous": tfdist_ext.Asynchronous(),
    "backup": tfdist_ext.Synchronous(1),
}
NUM_ROWS = 240


def train_while(disturb, policy, wait_for=None, **arguments):
    """Calls `disturb` from another thread early in an epoch of long executions, and returns what was applied."""
    strategy = strategy_of_all(update_policy=POLICIES[policy], requeue_dropped=True, **arguments)
    model = witness(strategy, NUM_ROWS, size=25)
    timer = threading.Timer(random.uniform(0, 0.1), disturb)

    class Disturbing(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if timer.ident is None:
                timer.start()

    with listening_to_events() as kept, recording() as record:
        epochs = 0
        # Whole epochs until the awaited event, so that the return of a worker happens during executions too.
        while not epochs or (wait_for and tuple(wait_for) not in kept.seen):
            data = rows(NUM_ROWS, 0.002 if policy == "backup" else 0.005)
            model.fit(data, verbose=0, shuffle=False, callbacks=[Disturbing()])
            epochs += 1
    timer.join()
    counts, read = model.get_weights()
    updates = [entry[2] for entry in record if entry[0] == "applied"]
    total = strategy.statistics["total"]
    return {
        "epochs": epochs,
        "counts": sorted(set(counts.tolist())),
        "iterations": int(model.optimizer.iterations),
        "updates": len(updates),
        "rows": total["rows_applied"],
        "staleness": total["age_max"],
        "lost_in_executions": sum(entry[0] == "lost" for entry in record),
        # In each epoch, a worker adds the number of applied examples that it read. Two examples make a push.
        "read": float(read.sum()),
        "least_read": sum(
            push[-1] * 2 * sum(map(len, updates[: push[4]])) for pushes in updates for push in pushes
        ),
    }


def kill_worker(pids, policy, victim):
    return train_while(
        lambda: send(pids, signal.SIGKILL, victim), policy, ["worker_returned", f"worker:{victim}"]
    )


def rejoin_between_executions(pids):
    """Waits in a callback for a worker to return, while the loop of the other worker waits for a ticket."""
    strategy = strategy_of_all()
    model = witness(strategy, NUM_ROWS, size=5)
    with listening_to_events() as kept, recording() as record:
        actions = {9: lambda: send(pids, signal.SIGKILL, 1), 19: kept.wait_for("worker_returned", "worker:1")}
        model.fit(rows(NUM_ROWS, 0.01), verbose=0, shuffle=False, callbacks=[At(actions)])
    after = record[record.index(["joined", 1]) :]
    workers = {push[1] for entry in after if entry[0] == "applied" for push in entry[2]}
    lost = [entry[1] for entry in record if entry[0] == "lost"]
    return {"counts": sorted(set(model.get_weights()[0].tolist())), "workers": sorted(workers), "lost": lost}


def stop_worker(pids):
    def stop():
        with listening_to_events() as kept:
            send(pids, signal.SIGSTOP, 1)
            kept.wait_for("worker_overdue", "worker:1")()
        send(pids, signal.SIGCONT, 1)

    return train_while(stop, "bounded", ["worker_overdue", "worker:1"], worker_timeout_seconds=5.0)


def kill_server(pids):
    try:
        train_while(lambda: os.killpg(pids["ps:1"], signal.SIGKILL), "asynchronous", ["never", None])
    except tfdist_ext.errors.ParameterServerLostError as error:
        say("raised")
        return {"message": str(error), "step": error.step}
    return None
