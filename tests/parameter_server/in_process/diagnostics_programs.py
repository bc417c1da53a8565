"""Runs on the chief: training that logs when its forward passes and updates run."""

import collections
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

from tests.parameter_server.in_process import models
from tests.support import timestamps
from tfdist_ext import diagnostics, events
from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext._src.parameter_server.engine.push import ComputedPush
from tfdist_ext._src.parameter_server.engine.push_times import PushTimes


def recorded_phases(cluster, directory, policy, num_batches, loss="mse"):
    """Trains one variable; returns the recorded phases as intervals, and the time split made of them."""

    class StampedSGD(keras.optimizers.SGD):
        def update_step(self, gradient, variable, learning_rate):
            super().update_step(timestamps.stamped(gradient, f"{directory}/apply"), variable, learning_rate)

    models.in_single_precision()
    with models.strategy(cluster, policy).scope():
        model = keras.Sequential(
            [
                keras.Input((2,)),
                keras.layers.Dense(1, use_bias=False),
                timestamps.Stamp(f"{directory}/compute"),
            ]
        )
        model.compile(StampedSGD(0.1), loss)
    batch = tf.data.Dataset.from_tensors((np.ones([8, 2], "float32"), np.ones([8, 1], "float32")))
    LISTENER.so_far()
    LISTENER.recent.clear()
    heard = collections.defaultdict(list)
    listener = events.subscribe(lambda name, fields: heard[name].append(fields))
    try:
        with (
            mock.patch.object(PushTimes, "add", autospec=True, side_effect=PushTimes.add) as add,
            mock.patch.object(ComputedPush, "send", autospec=True, side_effect=ComputedPush.send) as send,
        ):
            model.fit(batch.repeat(num_batches), verbose=0)
    finally:
        events.unsubscribe(listener)
    task_of = {fields["push_id"]: fields["task"] for fields in heard["push_computed"]}
    computes = collections.defaultdict(list)
    for call in add.call_args_list:
        push, _, _, times = call.args
        began = times.began + times.input + times.pull
        computes[task_of[push.push_id]].append((began, began + times.compute))
    split = diagnostics.time_split()
    return {
        "computes": dict(computes),
        "applies": [(fields["began"], fields["ended"]) for fields in heard["step_applied"]],
        "sent": sorted(call.args[0].times.push_id for call in send.call_args_list),
        "timed_sends": sorted(fields["push_id"] for fields in heard["push_sent"]),
        "mean_compute": {task: one.seconds["compute"] for task, one in split.tasks.items()},
        "counts": {task: one.count for task, one in split.tasks.items()},
        "text": str(split),
    }
