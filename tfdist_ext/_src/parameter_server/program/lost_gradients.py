"""Does a variable that gets no gradient on a worker get one on one device?"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.capture import Capture


def check_none_lost(applications, step, batch_spec, argument_specs) -> None:
    """Looks at the variables without a gradient of a traced step; warns as Keras does where that is right.

    Outside of any graph: tapes record nothing where TensorFlow leaves one.

    Args:
        applications: What the trace recorded, `Application`s.
        step: The step that was traced, a function of a batch and of a list of other arguments.
        batch_spec: Structure of specs of one batch.
        argument_specs: Specs of the other arguments.

    Raises:
        RuntimeError: On one device a variable has a gradient that it does not have here.
        ValueError: An application has no gradient at all, on one device neither.
    """
    if not any(application.missing for application in applications):
        return
    reached = _reached_on_one_device(step, batch_spec, argument_specs)
    lost = [v.path for a in applications for v in a.missing if id(v) in reached]
    if lost:
        raise RuntimeError(
            f"The gradient of `{lost[0]}` exists on a single device, but is lost on a worker, which reads a "
            f"copy of the variable. Nothing was trained. Affected variables: {', '.join(lost)}. Read them "
            "through the Keras variable itself in a layer's `call`, or train this model with "
            "MultiWorkerMirroredStrategy."
        )
    for application in applications:
        application.check_gradients()


def _reached_on_one_device(step, batch_spec, argument_specs) -> set[int]:
    """Traces the step on the variables themselves, and returns the ids of those that get a gradient."""
    capture = Capture()

    def trace(data, arguments):
        with capture.recording(replica_state.ReplicaState(None, 0, 1)), compat.tracing_inner_functions_anew():
            step(data, arguments)

    tf.function(trace, autograph=False).get_concrete_function(batch_spec, argument_specs)
    return {id(variable) for application in capture.applications for variable in application.variables}
