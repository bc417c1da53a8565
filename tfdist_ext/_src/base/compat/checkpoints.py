"""What would `tf.train.Checkpoint` save, and under which names?"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any, NamedTuple

import keras
import tensorflow as tf
from google.protobuf import text_format  # type: ignore[import-untyped]
from keras.src.layers.preprocessing import index_lookup
from keras.src.utils import naming
from tensorflow.core.protobuf import tensor_bundle_pb2, trackable_object_graph_pb2
from tensorflow.python.checkpoint import graph_view, save_util
from tensorflow.python.eager import context as eager_context
from tensorflow.python.ops import stateful_random_ops
from tensorflow.python.trackable import base as trackable_base
from tensorflow.python.trackable import data_structures
from tensorflow.python.training import checkpoint_state_pb2
from tensorflow.python.training.saving import saveable_object

from tfdist_ext._src.base.compat.strategies import DistributedVariable, ShardedVariable, SyncOnReadVariable

TrackableObjectGraph = trackable_object_graph_pb2.TrackableObjectGraph
BundleEntry = tensor_bundle_pb2.BundleEntryProto
OBJECT_GRAPH_KEY = trackable_base.OBJECT_GRAPH_PROTO_KEY
Trackable = trackable_base.Trackable
CONTAINER_PROXIES = data_structures._DictWrapper, data_structures._TupleWrapper
IndexLookup = index_lookup.IndexLookup
generated_name = naming.to_snake_case


class GraphEdges:
    """Names of the edges that Keras and TensorFlow give to an object graph."""

    ROOT = "root"
    SAVE_COUNTER = "save_counter"
    OPERATIONS = "_operations"
    OPTIMIZER_VARIABLES = "_variables"
    TRAINED_VARIABLES = "_trainable_variables"
    INNER_OPTIMIZERS = "_inner_optimizers"
    LEARNING_RATE = "_learning_rate"
    ITERATIONS = "_iterations"
    COMPILED_METRICS = "_compile_metrics"
    ATTRIBUTES = "_self_unconditional_dependency_names"


class LayerParts(NamedTuple):
    """What a layer holds directly. Each metric comes with the name of the output that it measures, or None."""

    layers: list[keras.Layer]
    variables: list[keras.Variable]
    seed_generators: list[keras.random.SeedGenerator]
    metrics: list[tuple[str | None, keras.Metric]]


def object_graph(root) -> tuple[dict[str, tuple[Any, Any]], Any, list[Any]]:
    """Lists what a `tf.train.Checkpoint` would save, reading no value.

    Args:
        root: Trackable object.

    Returns:
        Dictionary from checkpoint key to `(trackable, value)`, for `read_for_saving`; the `TrackableObjectGraph`;
        and the object of each of its nodes.
    """
    view = graph_view.ObjectGraphView(root)
    traversal = view.breadth_first_traversal()
    view.breadth_first_traversal = lambda: traversal
    serialized, _, registered, proto = save_util.serialize_graph_view(view)
    if registered:
        raise ValueError(
            f"Objects with a registered saver cannot be checkpointed here: {sorted(registered)}."
        )
    values = {}
    for trackable, tensors in serialized.items():
        for key, value in tensors.items():
            values[key] = (trackable, value)
    return values, proto, traversal[0]


def parse_checkpoint_state(text: bytes) -> Any:
    """Returns the `CheckpointState` in a file `checkpoint`, or None if it names no checkpoint."""
    try:
        state = text_format.Merge(text.decode(), checkpoint_state_pb2.CheckpointState())
    except (text_format.ParseError, UnicodeError):
        return None
    return state if state.model_checkpoint_path else None


def trained_variables(optimizer: keras.Optimizer) -> list[Any]:
    """Returns the variables that an optimizer was built for."""
    return list(getattr(optimizer, GraphEdges.TRAINED_VARIABLES, ()))


def trained_weights(layer: keras.Layer) -> list[keras.Variable]:
    """Returns the layer's own weights that were created as trainable, even if they are frozen now."""
    return list(layer._trainable_variables)


def initial_epoch_argument(model: keras.Model) -> int:
    """Returns the `initial_epoch` of the model's running `fit`, which Keras does not pass to callbacks."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code.co_name == "fit" and frame.f_locals.get("self") is model:
            if "initial_epoch" in frame.f_locals:
                return int(frame.f_locals["initial_epoch"])
        frame = frame.f_back
    return 0


def lora_scale(layer: keras.Layer) -> float | None:
    """Returns the factor of a layer's own LoRA adapter, or None if it has none."""
    alpha = getattr(layer, "lora_alpha", None) if getattr(layer, "lora_enabled", False) else None
    return None if alpha is None else float(alpha / layer.lora_rank)


def layer_parts(layer: keras.Layer) -> LayerParts:
    """Returns the parts of a layer, without those of its sublayers."""
    metrics: list[tuple[str | None, keras.Metric]] = [(None, metric) for metric in layer._metrics]
    if getattr(layer, "compiled", False):
        trackers = [layer._loss_tracker, *getattr(layer._compile_loss, "metrics", ())]
        metrics += [(None, tracker) for tracker in trackers if tracker is not None]
        if (compiled := layer._compile_metrics) is not None and compiled.built:
            for group in filter(None, [*compiled._flat_metrics, *compiled._flat_weighted_metrics]):
                metrics += [(group.output_name, metric) for metric in group.metrics]
    variables = [*layer._trainable_variables, *layer._non_trainable_variables]
    return LayerParts(list(layer._layers), variables, list(layer._seed_generators), metrics)


def next_layers_with_weights(layer: keras.Layer) -> Iterator[tuple[keras.Layer, set[str] | None]]:
    """Yields the first layers with weights that the output of a layer reaches in Functional models.

    With each come the entries that it reaches of a dictionary in the first argument, or None for any other input.
    """
    pending, seen, calls = list(layer._outbound_nodes), set(), []
    sources = {id(tensor) for node in layer._inbound_nodes for tensor in node.outputs}
    while pending:
        node = pending.pop()
        if id(node) in seen or not any(id(tensor) in sources for tensor in node.input_tensors):
            continue
        seen.add(id(node))
        if getattr(node.operation, "weights", None):
            calls.append(node)
        else:
            sources.update(map(id, node.outputs))
            pending += node.operation._outbound_nodes

    def is_reached(value: object) -> bool:
        return any(id(tensor) in sources for tensor in keras.tree.flatten(value))

    for node in calls:
        first, *others = node.arguments.args or [None]
        is_known = isinstance(first, dict) and not is_reached([others, node.arguments.kwargs])
        yield node.operation, {name for name in first if is_reached(first[name])} if is_known else None


def connections(model: keras.Model) -> list[tuple[int, str, list[tuple[int, str]]]]:
    """Returns the depth, the class and the sources of each call in the Functional models within a model."""
    found = []
    for layer in model._flatten_layers():
        graph = getattr(layer, "_functional", None) or layer
        levels = graph._nodes_by_depth if isinstance(graph, keras.Function) else {}
        places = {
            node: (depth, type(node.operation).__name__) for depth, nodes in levels.items() for node in nodes
        }
        found += [
            (*place, [places[parent] for parent in node.parent_nodes if parent in places])
            for node, place in places.items()
        ]
    return sorted(found)


def has_schedule(optimizer: keras.Optimizer) -> bool:
    """Returns whether the learning rate is a function of `optimizer.iterations`."""
    return isinstance(optimizer._learning_rate, keras.optimizers.schedules.LearningRateSchedule)


def read_for_saving(trackable, value) -> dict[str, tf.Tensor]:
    """Reads one value that `object_graph` listed into host memory, copying none that is on a CPU.

    Returns:
        Dictionary from slice specification ("" for a whole tensor) to the tensor.
    """
    parts = value if isinstance(value, dict) else {"": value}
    return {spec.strip(): _read_one(part) for spec, part in parts.items()}


def _read_one(value) -> tf.Tensor:
    if isinstance(value, saveable_object.SaveSpec):
        value = value.tensor
    elif callable(value):
        value = value()
    if value is None:
        raise ValueError("A variable is not initialized, so it cannot be saved.")
    return _on_host(tf.convert_to_tensor(value))


def _on_host(tensor: tf.Tensor) -> tf.Tensor:
    """Returns a tensor in the host memory of its task, so that holding it takes no accelerator memory."""
    if tensor.device.endswith("CPU:0"):
        return tensor
    host = tf.DeviceSpec.from_string(tensor.device).replace(device_type="CPU", device_index=0)
    with tf.device(host.to_string()):
        return tf.identity(tensor)


def holds_parts(trackable) -> bool:
    """Whether an object that `object_graph` listed is a variable whose replicas hold parts of its value."""
    # By classes and `vars`: asking a distributed variable for an attribute that it lacks reads it, over all workers.
    owner = trackable.obj if hasattr(type(trackable), "obj") else trackable
    variable = vars(owner).get("_value") if isinstance(owner, keras.Variable) else owner
    return isinstance(variable, SyncOnReadVariable) and bool(vars(variable).get("holds_parts", False))


def can_be_whole(variable: tf.Variable) -> bool:
    """Returns whether an on-read variable tracks if its replicas hold parts of its value or all of it."""
    return hasattr(type(variable), "holds_parts")


def stored_variable(trackable: object) -> tf.Variable | ShardedVariable | None:
    """Returns the variable that holds the value of an object that `object_graph` listed; None for other objects."""
    # TensorFlow wraps objects with a legacy saver. See `holds_parts` for why the class is asked.
    owner = getattr(trackable, "obj", None) if hasattr(type(trackable), "obj") else trackable
    value = owner._value if isinstance(owner, keras.Variable) else owner
    return value if isinstance(value, (tf.Variable, ShardedVariable)) else None


def restore_from_values(trackable, values: dict[str, tf.Tensor]) -> None:
    """Gives an object the values that belong to its checkpoint keys."""
    if isinstance(trackable, tf.train.experimental.PythonState):
        (value,) = values.values()
        trackable.deserialize(value.numpy())
        return
    trackable._restore_from_tensors(
        {key.rpartition("/.ATTRIBUTES/")[2]: value for key, value in values.items()}
    )


def variables_in_containers(model) -> dict[str, tf.Variable]:
    """Returns what lists, tuples and dictionaries on a model or its layers hold besides Keras variables.

    TensorFlow's object graph does not look into Keras' containers, and Keras does not list such variables.

    Args:
        model: Keras model, or None.

    Returns:
        By a name that is the same in each run of the program.
    """
    found: dict[str, tf.Variable] = {}
    seen: set[int] = set()

    def look(name: str, value) -> None:
        if id(value) in seen:
            return  # A container may hold itself.
        seen.add(id(value))
        if isinstance(value, (tf.Variable, DistributedVariable)):
            found[name] = value
        elif isinstance(value, dict):
            for key, item in value.items():
                look(f"{name}/{key}", item)
        elif isinstance(value, (list, tuple)):
            for index, item in enumerate(value):
                look(f"{name}/{index}", item)

    for number, layer in enumerate([] if model is None else model._flatten_layers()):
        for name, value in vars(layer).items():
            if isinstance(value, (dict, list, tuple)):
                look(f"{number}/{name}", value)
    return found


def outlasts_a_sampled_input(node: tf.data.Dataset) -> bool:
    """Returns whether a transformation, or a function of it, keeps sampling after one of its inputs has ended."""
    if type(node).__name__ == "_DirectedInterleaveDataset":
        can_end = any(source.cardinality() != tf.data.INFINITE_CARDINALITY for source in node._data_inputs)
        return can_end and not node._stop_on_empty_dataset
    return any(
        operation.type == "DirectedInterleaveDataset" and not operation.get_attr("stop_on_empty_dataset")
        for wrapped in node._functions()
        for operation in wrapped.function.graph.get_operations()
    )


def tracked_objects(root: tf.train.Checkpoint) -> list[object]:
    """Returns all objects that a checkpoint tracks, and the `tf.Variable` of each Keras variable among them."""
    objects, _ = graph_view.ObjectGraphView(root).breadth_first_traversal()
    return [*objects, *(item._value for item in objects if isinstance(item, keras.Variable))]


def global_generator():
    """Returns the `tf.random.Generator` of the process, or None where nobody has asked for one."""
    return stateful_random_ops.global_generator


def operation_seeds():
    """Returns the `random.Random` that seeds operations after `tf.random.set_seed`, or None without a seed."""
    context = eager_context.context()
    return getattr(context, "_rng", None) if context._seed is not None else None
