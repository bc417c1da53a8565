"""How does a worker train its own copy of the variables between two fetches?

Downpour's workers do: the gradient of the next batch is taken where the last ones have led, and the parameter servers
are told the sum.
"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.parameter_server.program.layout import DenseParts
from tfdist_ext._src.step import replica_state


def local_step(program):
    """Returns `(cached, push) -> cached`: the copies of a worker after a step of plain SGD, traced.

    Args:
        program: `TrainProgram` whose compute is traced, and reads variables that were fetched before.
    """
    packing = program.plan.packing
    positions = {id(variable): position for position, variable in enumerate(program.plan.variables)}

    def step(cached, push):
        values = packing.unpack(cached)
        received = program.layout.unpack_here(push)
        for application, (optimizer, variables) in enumerate(program.layout.applications):
            with replica_state.outside_of_replica():
                rate = tf.convert_to_tensor(optimizer.learning_rate)
            for index, variable in enumerate(variables):
                position = positions.get(id(variable))
                is_dense = isinstance(program.layout.gradient_parts[application][index], DenseParts)
                if position is not None and is_dense:
                    (gradient,) = received.gradient(application, index)
                    values[position] -= tf.cast(rate, gradient.dtype) * gradient
        return packing.pack(values)

    specs = [
        tf.TensorSpec(bucket.shape, bucket.dtype) for bucket in program.fetch.outputs[: len(packing.groups)]
    ]
    return tf.function(step, autograph=False).get_concrete_function(specs, program.bucket_specs())
