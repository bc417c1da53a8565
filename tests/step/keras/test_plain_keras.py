"""Keras and TensorFlow behave as before outside the scope of a strategy that was only created."""

import inspect

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support.four_devices import clean_keras
from tests.synchronous.mirrored.optimizer_arguments import CALLS
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.dynamic import table as dynamic_table

pytestmark = pytest.mark.quick
__all__ = ["clean_keras"]


@pytest.fixture(autouse=True)
def _create_strategy():
    tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])


@pytest.mark.filterwarnings("ignore:Gradients do not exist")
@pytest.mark.parametrize("name", CALLS)
def test_further_arguments_and_results_of_optimizers_are_kept(name):
    optimizer_class, call = CALLS[name]
    variables = [keras.Variable(1.0) for _ in range(4)]
    assert call(optimizer_class(0.5), [tf.constant(3.0)] * 4, variables) == 2.0
    assert float(variables[0].numpy()) == 1 - 0.5 * 2 * 3 / (1 + 3)


@pytest.mark.parametrize("name", ["apply", "apply_gradients"])
def test_an_override_receives_the_objects_that_were_passed(name, monkeypatch):
    # While a table that an earlier test created is alive, the arguments of `apply` are searched for it.
    monkeypatch.setattr(dynamic_table, "_by_variable", {})
    monkeypatch.setattr(sparse_gradients, "_summed", {})

    def override(self, *args, **kwargs):
        return args, kwargs

    method = getattr(type("Echo", (keras.optimizers.SGD,), {name: override})(), name)
    first, second = iter([1]), iter([2])
    assert method(first, second, 3, name="n") == ((first, second, 3), {"name": "n"})
    assert method() == ((), {})
    assert (list(first), list(second)) == ([1], [2])
    assert inspect.unwrap(method) is override


def test_an_override_can_be_a_function_that_creates_variables_for_each_instance():
    class Traced(keras.optimizers.SGD):
        @tf.function
        def apply(self, grads, trainable_variables=None):
            keras.optimizers.SGD.apply(self, grads, trainable_variables)

    variable = tf.Variable(1.0)
    for _ in range(2):
        Traced(0.25, momentum=0.5).apply([tf.constant(1.0)], [variable])
    assert float(variable) == 1 - 2 * 0.25


def test_autograph_still_converts_an_override():
    class Skipping(keras.optimizers.SGD):
        def apply(self, grads, trainable_variables=None):
            if grads[0] > 0:
                super().apply(grads, trainable_variables)

    variable, optimizer = keras.Variable(1.0), Skipping(0.25)
    optimizer.build([variable])

    @tf.function
    def step(gradient):
        optimizer.apply([gradient], [variable])

    step(tf.constant(-1.0))
    step(tf.constant(1.0))
    assert float(variable.numpy()) == 1 - 0.25


def test_the_subclass_hook_of_a_later_base_runs_with_its_keywords():
    registered = {}

    class Registry:
        def __init_subclass__(cls, key, **kwargs):
            super().__init_subclass__(**kwargs)
            registered[key] = cls

    class Registered(keras.optimizers.SGD, Registry, key="sgd"):
        pass

    assert registered == {"sgd": Registered}
    with pytest.raises(TypeError, match="takes no keyword arguments"):
        type("Unregistered", (keras.optimizers.SGD,), {}, key="sgd")


def test_a_variable_creator_receives_the_initial_value_of_keras():
    modules = []

    def create(next_creator, **arguments):
        modules.append(arguments["initial_value"].__module__.split(".")[0])
        return next_creator(**arguments)

    with tf.variable_creator_scope(create):
        keras.Variable("ones", shape=(2,))
    assert modules == ["keras"]


def test_a_stateless_scope_redirects_the_handle_of_a_variable():
    variable, other = keras.Variable(1.0), tf.Variable(3.0)
    with keras.StatelessScope() as scope:
        scope.state_mapping[id(variable)] = other
        assert variable.handle is other.handle


def test_conversion_to_numpy_follows_keras():
    variable, convert = keras.Variable([1.0]), keras.Variable.__array__

    def outcome(function):
        try:
            return function(variable, np.float64, copy=False).tolist()
        except (TypeError, ValueError) as error:
            return type(error)

    assert outcome(convert) == outcome(inspect.unwrap(convert))


class Marked(tf.experimental.ExtensionType):
    value: tf.Tensor


@pytest.mark.parametrize(
    "name",
    [
        "compute_average_loss",
        "scale_regularization_loss",
        "embedding_lookup_sparse",
        "safe_embedding_lookup_sparse",
    ],
)
def test_replaced_functions_of_tensorflow_accept_dispatchers(name):
    api = getattr(tf.nn, name)
    parameters = inspect.signature(api).parameters.values()
    required = [parameter.name for parameter in parameters if parameter.default is parameter.empty]

    @tf.experimental.dispatch_for_api(api, {required[0]: Marked})
    def dispatched(*args, **kwargs):
        return "dispatched"

    try:
        assert api(*[Marked(1.0)] * len(required)) == "dispatched"
    finally:
        tf.experimental.unregister_dispatch_for(dispatched)
