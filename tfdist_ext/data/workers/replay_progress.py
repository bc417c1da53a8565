"""Makes a parameter-server worker log its progress while it skips to a position in its input.

Workers run no Python for a pipeline, so the report is a dataset of zeros that prints as it is read. It selects the only
input of a `DirectedInterleaveDataset`, which works for any element type. No function is traced when a worker takes over
a shard, where registering one could block on the failed task.
"""

from __future__ import annotations

import functools

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.data.preprocessing import skipping

_PREFIX = "replay_progress/"
_State = tuple[tf.Tensor, tf.Tensor]


@functools.cache
def template() -> bytes:
    """Returns the serialized graph of the report. The first call traces it."""

    @tf.autograph.experimental.do_not_convert
    def advance(state: _State, settings: _State) -> tuple[_State, tf.Tensor]:
        (done, last), (total, seconds) = state, settings
        now = tf.timestamp()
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
    return compat.paced_by(report, dataset).skip(count)


def add_to_graph(graph: tf.compat.v1.GraphDef, skip_node: tf.compat.v1.NodeDef, count: int) -> None:
    """Adds a progress report to a node of a graph that skips `count` elements."""
    report = _report_graph(count)
    for node in report.node:
        node.name = _PREFIX + node.name
        node.input[:] = [_PREFIX + name for name in node.input]
    (result,) = (node for node in report.node if node.op == "_Retval")
    graph.node.extend(node for node in report.node if node.op != "_Retval")
    graph.library.MergeFrom(report.library)
    paced = graph.node.add(
        name=result.name, op="DirectedInterleaveDataset", input=[result.input[0], skip_node.input[0]]
    )
    paced.attr["N"].i = 1
    paced.attr["stop_on_empty_dataset"].b = True
    for name in ("output_types", "output_shapes"):
        paced.attr[name].CopyFrom(skip_node.attr[name])
    skip_node.input[0] = paced.name
