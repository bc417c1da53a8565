"""Makes a parameter-server worker log its progress while it skips to a position in its input.

Workers run no Python for a pipeline, so the report is a dataset of zeros that prints as it is read. It selects the only
input of a `DirectedInterleaveDataset`, which works for any element type. No function is traced when a worker takes over
a shard, where registering one could block on the failed task.
"""

from __future__ import annotations

import functools

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.preprocessing import skipping

_State = tuple[tf.Tensor, tf.Tensor]


def template() -> bytes:
    """Returns the serialized graph of the report. The first call traces it."""
    return _template(compat.is_op_determinism_enabled())


@functools.cache
def _template(is_deterministic: bool) -> bytes:
    """The argument selects the trace: without a clock, it never reports."""

    @tf.autograph.experimental.do_not_convert
    def advance(state: _State, settings: _State) -> tuple[_State, tf.Tensor]:
        (done, last), (total, seconds) = state, settings
        now = compat.timestamp()
        last = tf.where(done == 0, now, last)

        def report() -> tf.Tensor:
            tf.print(tf.strings.format(skipping.REPORT.replace("%d", "{}"), (done, total)))
            return now

        last = tf.cond((done < total) & (now - last >= seconds), report, lambda: last)
        return (done + 1, last), tf.zeros([], tf.int64)

    zeros = tf.zeros([], tf.int64), tf.zeros([], tf.float64)
    dataset = tf.data.Dataset.from_tensors(zeros).repeat().scan(zeros, advance)
    return bytes(compat.serialized_graph(dataset).numpy())


def _report_graph(total: int) -> tf.compat.v1.GraphDef:
    graph = tf.compat.v1.GraphDef.FromString(template())
    nodes = {node.name: node for node in graph.node}
    (source,) = (node for node in graph.node if node.op == "TensorDataset")
    values = tf.make_tensor_proto(total, tf.int64), tf.make_tensor_proto(skipping.REPORT_SECONDS, tf.float64)
    for name, value in zip(source.input, values, strict=True):
        nodes[name].attr["value"].tensor.CopyFrom(value)
    return graph


def skip(dataset: tf.data.Dataset, count: int) -> tf.data.Dataset:
    """Returns `dataset.skip(count)` with a progress report, on the current device."""
    report = compat.dataset_from_graph(_report_graph(count).SerializeToString())
    rest = compat.paced_by(report, dataset).skip(count)
    rest.tfdist_input = dataset  # It owns the seed generators.
    return rest
