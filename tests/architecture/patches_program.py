"""Prints as JSON what this package has replaced in TensorFlow and Keras, found by comparing them before and after."""

import functools
import inspect
import json
import sys
import tempfile
import types

import keras
import numpy as np
import tensorflow as tf


def owners():
    """Yields the modules and classes of TensorFlow and Keras, each once."""
    seen = set()
    for name, module in list(sys.modules.items()):
        if name.split(".")[0] not in ("keras", "tensorflow") or not isinstance(module, types.ModuleType):
            continue
        for owner in (module, *filter(inspect.isclass, list(vars(module).values()))):
            if id(owner) not in seen:
                seen.add(id(owner))
                yield owner


def is_ours(value):
    """Whether a function, or what a property or an object is made of, was written in this package."""
    if isinstance(value, property) and value.fset is not None and is_ours(value.fset):
        return True
    value = getattr(value, "fget", None) or getattr(value, "__func__", value)
    if isinstance(value, functools.partial):
        value = value.func
    code = getattr(value, "__code__", None)
    where = (
        (value if inspect.isclass(value) else type(value)).__module__ if code is None else code.co_filename
    )
    return "tfdist_ext" in where


def use_everything():
    """Does what replaces functions: makes strategies, a callback and a placement, and trains."""
    import tfdist_ext

    data = tf.data.Dataset.from_tensors((np.ones((1, 1)), np.ones((1, 1))))
    with tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process(1, 1)).scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    model.fit(data, verbose=0)
    tfdist_ext.MirroredStrategy(["CPU:0"])
    tfdist_ext.MultiWorkerMirroredStrategy()
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    state = tfdist_ext.checkpoint.TrainingState(model=model, dataset=data)
    with tempfile.TemporaryDirectory() as folder:
        tfdist_ext.checkpoint.TrainingCheckpointManager(state, folder).keras_callback()
    with tfdist_ext.placement.on("/CPU:0"):
        keras.layers.Dense(1)
    tf.function(tfdist_ext.placement.on("/CPU:0")(lambda: tf.constant(1.0)))()
    from tfdist_ext._src.checkpoint.state import stale_files
    from tfdist_ext._src.tools.scripts import seeds
    from tfdist_ext._src.tools.scripts.files import frameworks
    from tfdist_ext._src.tools.scripts.whole_script import WholeScript

    WholeScript(tfdist_ext.MirroredStrategy(["CPU:0"]), seed=0)
    seeds.set_everywhere(seeds.FIRST_GENERATED_SEED)
    keras.distribution.DataParallel()
    frameworks.install()
    stale_files.guard(["stale.weights.h5"])


def main():
    """Prints `[[owner, name], ...]` of what differs, and the same of the table."""
    tf.data.Dataset.range(1).interleave(tf.data.Dataset.range)  # TensorFlow imports it late.
    before = [(owner, dict(vars(owner))) for owner in owners()]
    use_everything()
    from tfdist_ext._src.base.compat import patches

    context = tf.__internal__.eager_context.get_executor.__globals__["context"]()
    found = [(type(context), name) for name, value in vars(context).items() if is_ours(value)]
    for owner, names in before:
        now = vars(owner)
        found += [(owner, name) for name in now if now[name] is not names.get(name) and is_ours(now[name])]
    listed = [(patches.definer(patch.owner, patch.name), patch.name) for patch in patches.TABLE]
    print(json.dumps([[[owner.__name__, name] for owner, name in pairs] for pairs in (found, listed)]))


if __name__ == "__main__":
    main()
