"""Takes steps of a real `TPUStrategy` through TensorFlow's TPU bridge, and lowers them to HLO, without a TPU.

Only the variables are on CPUs. The wheel has no TPU target, so XLA's CPU kernels complete the MLIR lowerings.
A compiler pass can abort its process, so this is a program: `python -m tests.strategies.tpu_bridge CASE:REPLICAS ...`
prints one line of JSON for each argument.
"""

import functools
import json
import re
import sys

import keras
import tensorflow as tf

import tfdist_ext
from tests.strategies import tpu_stand_in
from tfdist_ext.layers import ShardedEmbedding
from tfdist_ext.optimizers import RowWiseAdagrad

BRIDGE = "tf-replicated-clustering-bridge-v2"
TO_HLO = (
    "inline,tf-shape-inference,canonicalize,xla-legalize-tf{device-type=XLA_CPU_JIT use-tf2xla-fallback=true}"
)
BATCH_SIZE = 4


class Contrastive(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        everyone = tfdist_ext.batch.gather(y_pred)
        return tf.reduce_mean(tf.reduce_logsumexp(everyone @ tf.transpose(everyone), 1))


class Centered(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return tfdist_ext.batch.global_sum(tf.square(y_pred - tfdist_ext.batch.global_mean(y_pred, axis=0)))


class DynamicSize(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        distinct, positions = tf.unique(x[:, 0])
        return tf.reduce_sum(tf.math.unsorted_segment_sum(y_pred, positions, tf.size(distinct)) ** 2)


class CallsPython(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        return tf.reduce_sum(y_pred * tf.numpy_function(abs, [y], y.dtype))


def model_of(optimizer="sgd", table=keras.layers.Embedding, kind=keras.Sequential):
    model = kind(
        [keras.Input((3,), dtype="int32"), table(50, 4), keras.layers.Flatten(), keras.layers.Dense(2)]
    )
    model.compile(optimizer, "mse")
    return model


def convolutional():
    layers = keras.layers
    hidden = [
        layers.Conv2D(4, 3, activation="relu"),
        layers.MaxPooling2D(),
        layers.Flatten(),
        layers.Dropout(0.2),
    ]
    model = keras.Sequential([keras.Input((8, 8, 1)), *hidden, layers.Dense(2)])
    model.compile("adam", keras.losses.CategoricalCrossentropy(from_logits=True), metrics=["accuracy"])
    return model


CASES = {
    "plain": model_of,
    "convolutional": convolutional,
    "gather": lambda: model_of(kind=Contrastive),
    "global_mean": lambda: model_of(kind=Centered),
    "ShardedEmbedding": lambda: model_of("adagrad", ShardedEmbedding),
    "pooled": lambda: model_of(
        "adagrad", functools.partial(ShardedEmbedding, combiner="mean", mask_zero=True)
    ),
    "RowWiseAdagrad": lambda: model_of(RowWiseAdagrad()),
    "RowWiseAdagrad_sharded": lambda: model_of(RowWiseAdagrad(), ShardedEmbedding),
    "RowWiseAdagrad_clipped": lambda: model_of(RowWiseAdagrad(global_clipnorm=1.0)),
    "dynamic_size": lambda: model_of(kind=DynamicSize),
    "python": lambda: model_of(kind=CallsPython),
}


def traced_step(create_model, num_replicas):
    """Returns a model, which owns the variables, and its traced training step."""
    assignment = tpu_stand_in.real_assignment(num_replicas)
    assignment.tpu_device = lambda replica, logical_core=0, job=None: (
        f"{tpu_stand_in.HOST}/device:CPU:{replica}"
    )
    resolver = tpu_stand_in.Resolver(num_cores=num_replicas)
    strategy = tf.distribute.TPUStrategy(resolver, experimental_device_assignment=assignment)
    strategy._enable_packed_variable_in_eager_mode = False
    with strategy.scope():
        model = create_model()
        model.optimizer.build(model.trainable_variables)

    @tf.function
    def step(x, y):
        return strategy.run(model.train_step, ((x, y),))

    x = tf.TensorSpec([BATCH_SIZE, *model.input_shape[1:]], model.inputs[0].dtype)
    return model, step.get_concrete_function(x, tf.TensorSpec([BATCH_SIZE, 2]))


def with_static_shapes(module, step):
    """Returns a module whose `main` calls the TPU cluster of a step with the shapes that it has at run time."""
    shapes = [spec.shape for spec in step.structured_input_signature[0]]
    shapes += [tf.raw_ops.VariableShape(input=handle).numpy() for handle in step.captured_inputs]
    shape_of = {f"%arg{index}": shape for index, shape in enumerate(shapes)}
    # An operand of the cluster is an argument of the step, a replica's alias for one, or the value of a variable.
    host_code = module[: module.index("cluster_func")]
    origin = dict(re.findall(r'(%\w+) = "tf.ReadVariableOp"\((%\w+)\)', host_code))
    origin |= {
        alias: first for first, alias in re.findall(r"(%arg\d+)(?:, %arg\d+\])? as (%arg\d+)", host_code)
    }
    call = re.search(r'cluster_func"\((.*?)\) <{func = @(\w+).* : \((.*)\) -> \((.*)\)', module)
    operands, cluster, operand_types, result_types = call.groups()

    parameters, casts = [], []
    for index, (name, declared) in enumerate(
        zip(operands.split(", "), operand_types.split(", "), strict=True)
    ):
        while name in origin:
            name = origin[name]
        dtype = re.search(r"u?[if]\d+(?=>)", declared)[0]
        static = f"tensor<{'x'.join([*map(str, shape_of.get(name, [])), dtype])}>"
        parameters.append(f"%static{index}: {static}")
        casts.append(f'%operand{index} = "tf.Cast"(%static{index}) : ({static}) -> {declared}')
    arguments = ", ".join(f"%operand{index}" for index in range(len(casts)))
    num_results = result_types.count("tensor")
    main = [
        f"func.func @main({', '.join(parameters)}) -> ({result_types}) {{",
        *casts,
        f"%results:{num_results} = func.call @{cluster}({arguments}) : ({operand_types}) -> ({result_types})",
        f"return {', '.join(f'%results#{index}' for index in range(num_results))} : {result_types}",
        "}",
    ]
    header, functions = (
        module[: module.index("func.func")],
        module[module.index(f"func.func private @{cluster}(") :],
    )
    return "\n".join([header, *main, functions])


def lower(create_model, num_replicas):
    """Returns how far a step gets."""
    _model, step = traced_step(create_model, num_replicas)
    module = tf.mlir.experimental.convert_function(step, BRIDGE)
    hlo = tf.mlir.experimental.run_pass_pipeline(with_static_shapes(module, step), TO_HLO)
    return {
        "clusters": module.count("cluster_func"),
        "uses_host": "_XlaRecvAtHost" in module,
        "hlo": sorted(set(re.findall(r"hlo\.([\w-]+)", hlo))),
        "not_lowered": sorted(set(re.findall(r'"tf\.(\w+)"', hlo))),
    }


def main(arguments):
    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    for argument in arguments:
        name, num_replicas = argument.split(":")
        try:
            report = lower(CASES[name], int(num_replicas))
        except Exception as error:
            report = {"error": f"{type(error).__name__}: {error}"}
        print(json.dumps({argument: report}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
