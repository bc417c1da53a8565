"""Serves exports without `tfdist_ext`, in Python and in a session as TensorFlow Serving does.

Each argument is a SavedModel beside a file `<argument>.npz` with a request by input name. The result is one line of
JSON with a record for each.
"""

import json
import sys

import numpy as np
import tensorflow as tf


def in_session(folder, request):
    """Returns the outputs, the keys in each hash table before the request, and the size of the largest float tensor."""
    with tf.compat.v1.Session(graph=tf.Graph()) as session:
        loaded = tf.compat.v1.saved_model.load(session, ["serve"], folder)
        tables = {
            node.attr["shared_name"].s
            for function in loaded.graph_def.library.function
            for node in function.node_def
            if node.op == "MutableDenseHashTableV2"
        }
        settings = {"empty_key": np.int64(0), "deleted_key": np.int64(-2), "value_dtype": tf.int32}
        handles = [tf.raw_ops.MutableDenseHashTableV2(shared_name=name, **settings) for name in tables]
        sizes = session.run([tf.raw_ops.LookupTableSizeV2(table_handle=handle) for handle in handles])
        signature, metadata = loaded.signature_def["serving_default"], tf.compat.v1.RunMetadata()
        outputs = session.run(
            signature.outputs["output_0"].name,
            {signature.inputs[name].name: value for name, value in request.items()},
            tf.compat.v1.RunOptions(trace_level=tf.compat.v1.RunOptions.FULL_TRACE),
            metadata,
        )
    tensors = [
        output.tensor_description
        for device in metadata.step_stats.dev_stats
        for node in device.node_stats
        for output in node.output
    ]
    floats = [
        one for one in tensors if one.dtype in (tf.float32.as_datatype_enum, tf.float64.as_datatype_enum)
    ]
    largest = max(int(np.prod([size.size for size in one.shape.dim])) for one in floats)
    return {"session": outputs.tolist(), "indexed": sorted(map(int, sizes)), "largest_floats": largest}


def main():
    records = []
    for folder in sys.argv[1:]:
        request = dict(np.load(f"{folder}.npz"))
        loaded = tf.saved_model.load(folder)
        outputs = loaded.signatures["serve"](**{name: tf.constant(value) for name, value in request.items()})
        records.append({"python": outputs["output_0"].numpy().tolist(), **in_session(folder, request)})
    assert "tfdist_ext" not in sys.modules
    print(json.dumps(records))


if __name__ == "__main__":
    main()
