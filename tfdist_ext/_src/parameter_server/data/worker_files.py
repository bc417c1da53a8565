"""Compares the input files of each worker of parameter servers with the chief's, before that worker reads them."""

from __future__ import annotations

import json
from collections.abc import Mapping

import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.data import file_samples, messages

# The suffix is the version of the protocol.
_TOKEN = "tfdist_ext_sample_files_1"
_record: dict[str, object] = {}


def register(record: task_comparison.Record) -> None:
    """Lets the chief sample the files of this process, which `record` describes. Runs on: every task."""
    _record.update(record)
    compat.register_python_function(_TOKEN, _answer)


def _answer(request: bytes) -> bytes:
    paths, affixes = json.loads(request)
    return json.dumps([_record, file_samples.read(file_samples.completed(paths, lambda: affixes))]).encode()


class WorkerFiles:
    """The files that all workers of a dataset must agree on.

    Args:
        paths: The local paths of `file_samples.select`.
        dataset: Their pipeline. Workers complete the names that a chief without the files cannot.
    """

    def __init__(self, paths: Mapping[str, str], dataset: tf.data.Dataset | None = None):
        self._paths = paths
        self._affixes = file_samples.affixes(dataset) if paths and dataset is not None else []
        self._first: tuple[task_comparison.Record, file_samples.Samples] | None = None

    def check(self, device: str) -> None:
        """Compares one worker with the chief or, if the chief has none of the files, with the first worker.

        Runs on: chief, in the thread of that worker, whose calls have a deadline.

        Raises:
            ConfigurationMismatchError: A file differs.
        """
        if not self._paths:
            return
        task = f"worker:{tf.DeviceSpec.from_string(device).task}"
        try:
            with tf.device(device):
                (answer,) = tf.raw_ops.PyFunc(
                    input=[json.dumps([self._paths, self._affixes])], token=_TOKEN, Tout=[tf.string]
                )
                record, samples = json.loads(answer.numpy())
        except tf.errors.InvalidArgumentError:
            messages.warn_once(
                "The input files of workers that run a plain `tf.distribute.Server` are not compared. Create a "
                "`ParameterServerStrategy` on them, or make sure that all hosts have the same files."
            )
            return
        own = {**record, "task": task}, samples
        reference: tuple[task_comparison.Record, file_samples.Samples]
        reference = {**_record, "task": "chief:0"}, file_samples.read(self._paths)
        if not any(len(entry) > 1 for entry in reference[1].values()):
            reference = self._first = self._first or own
        file_samples.require_same([reference[0], own[0]], [reference[1], own[1]])
