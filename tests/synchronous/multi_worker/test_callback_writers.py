"""Callbacks that write or send produce the output of one device."""

import csv
import http.server
import json
import pathlib
import threading

import keras
import pytest
import tensorflow as tf

from tests.synchronous.multi_worker.agreement import linear_model, make_strategy, pairs

pytestmark = pytest.mark.processes
# SGD(0.25) halves the distance from w = 0 to 4 in each epoch, and the loss is its square.
LOSSES = [(0, 16.0), (1, 4.0), (2, 1.0)]


def scalars(directory, tag):
    return sorted(
        (event.step, float(tf.make_ndarray(value.tensor)))
        for path in directory.glob("events.*")
        for event in tf.compat.v1.train.summary_iterator(str(path))
        for value in event.summary.value
        if value.tag == tag
    )


def losses_in(path):
    with open(path) as file:
        return [(int(row["epoch"]), float(row["loss"])) for row in csv.DictReader(file)]


class EvaluatingLogger(keras.callbacks.CSVLogger):
    """Blocks unless it runs on all workers."""

    def on_epoch_end(self, epoch, logs=None):
        super().on_epoch_end(epoch, {"loss": self.model.evaluate(pairs([4, 4], 2), verbose=0)})


def fit_with_writers(directory, url):
    strategy = make_strategy()
    rank = strategy.process_group.rank
    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.25))
    callbacks = [
        keras.callbacks.CSVLogger(f"{directory}/shared.csv", append=True),
        keras.callbacks.CSVLogger(f"{directory}/{rank}.csv"),
        keras.callbacks.TensorBoard(f"{directory}/shared", histogram_freq=1, update_freq=1),
        keras.callbacks.TensorBoard(f"{directory}/{rank}"),
        keras.callbacks.RemoteMonitor(url, send_as_json=True),
        EvaluatingLogger(f"{directory}/subclass.csv", append=True),
    ]
    for first, end in ((0, 2), (2, 3)):
        callbacks[1].append = bool(first)
        data = pairs([4, 4], 2)
        model.fit(data, initial_epoch=first, epochs=end, validation_data=data, callbacks=callbacks, verbose=0)
    return losses_in(callbacks[0].filename), callbacks[2].log_dir


@pytest.fixture
def monitor():
    posts = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(200)
            self.end_headers()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", posts
        server.shutdown()


def test_each_destination_has_one_writer(worker_pool, tmp_path: pathlib.Path, monitor):
    url, posts = monitor
    for losses, log_dir in worker_pool.run(fit_with_writers, directory=str(tmp_path), url=url):
        assert list(map(tuple, losses)) == LOSSES
        assert log_dir == f"{tmp_path}/shared"
    assert [(post["epoch"], post["loss"]) for post in posts] == LOSSES
    assert losses_in(tmp_path / "subclass.csv") == [(0, 4.0), (1, 1.0), (2, 0.25)]
    assert losses_in(tmp_path / "0.csv") == losses_in(tmp_path / "1.csv") == LOSSES
    for name in ("shared", "0", "1"):
        assert scalars(tmp_path / name / "train", "epoch_loss") == LOSSES
        assert len(list((tmp_path / name / "train").glob("events.*"))) == 2  # One for each `fit`.
        assert len(scalars(tmp_path / name / "validation", "epoch_loss")) == 3
