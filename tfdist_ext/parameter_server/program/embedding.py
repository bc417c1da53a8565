"""How does `keras.layers.Embedding` look up rows of a table that lies on parameter servers?"""

from __future__ import annotations

import keras

from tfdist_ext.keras_seams import replica_state
from tfdist_ext.parameter_server.program.pulled import is_large


def look_up(original):
    """Returns the `call` that embedding layers get: on a worker only the touched rows of a large table travel.

    Args:
        original: The unbound method it replaces.

    Returns:
        A function with the same signature.
    """

    def call(self, inputs):
        replica = replica_state.current_replica()
        table = getattr(self, "_embeddings", None)
        plain = (
            table is not None and not self.lora_enabled and getattr(self, "quantization_mode", None) is None
        )
        if replica is None or replica.pulled is None or not plain or not is_large(table):
            return original(self, inputs)
        if not replica.pulled.reads_here:
            return original(
                self, inputs
            )  # In a loop or a branch: only a whole table has a gradient outside of it.
        if keras.backend.standardize_dtype(inputs.dtype) not in ("int32", "int64"):
            inputs = keras.ops.cast(inputs, "int32")
        replica.recorder.check_access(table, assigns=False)
        rows = replica.pulled.rows(table, keras.ops.convert_to_tensor(inputs))
        return keras.ops.cast(rows, dtype=self.compute_dtype)

    return call
