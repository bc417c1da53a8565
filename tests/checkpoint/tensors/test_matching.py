"""A restore gives each variable the value that was saved under its name, wherever its layer has moved."""

import types

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, optimizers

from tests.checkpoint.changed_models import (
    FEATURES,
    Holder,
    by_path,
    fill,
    ranker,
    restore,
    save,
    state_of,
    values,
    with_slots,
)
from tests.support.tiers import short
from tfdist_ext.checkpoint import TrainingState
from tfdist_ext.errors import CheckpointMismatchError

pytestmark = pytest.mark.quick
both_formats = pytest.mark.parametrize("earlier_release", [False, True])


def saved(model, folder, labelled=by_path, **options):
    fill(labelled(model))
    save(state_of(model), folder, **options)
    return values(labelled(model))


class TwoUnnamedSlots(optimizers.SGD):
    def build(self, variables):
        super().build(variables)
        self.first = [self.add_variable_from_reference(variable) for variable in variables]
        self.second = [self.add_variable(variable.shape) for variable in variables]


OPTIMIZERS = {
    "wrapped": lambda: optimizers.LossScaleOptimizer(
        optimizers.Adam(use_ema=True, gradient_accumulation_steps=2)
    ),
    "adafactor": optimizers.Adafactor,
    "custom": TwoUnnamedSlots,
    **{name: lambda name=name: name for name in ("adagrad", "rmsprop", "nadam", "ftrl", "lion", "muon")},
}


@both_formats
@pytest.mark.parametrize("kind", short(["wrapped", "adafactor"], OPTIMIZERS))
def test_sorted_tables_and_their_slots(tmp_path, kind, earlier_release):
    expected = saved(ranker(optimizer=OPTIMIZERS[kind]()), tmp_path, earlier_release=earlier_release)
    model = ranker(sorted(FEATURES), optimizer=OPTIMIZERS[kind]())
    assert restore(state_of(model), tmp_path) == ()
    assert len(expected) >= 10
    np.testing.assert_equal(values(by_path(model)), expected)


def dense(name=None):
    return layers.Dense(2, name=name)


def tower(name):
    x = keras.Input((2,))
    return keras.Model(x, dense()(dense("hidden")(dense()(x))), name=name)


def functional(features, make):
    x, parts = keras.Input((2,)), {name: make(name) for name in features}
    return keras.Model(x, layers.Add()([part(x) for part in parts.values()])), parts


def sequential(features, make):
    parts = {name: make(name) for name in features}
    return keras.Sequential([keras.Input((2,)), *parts.values()]), parts


def subclassed(hold):
    def build(features, make):
        model = Holder(features, make, hold)
        model(np.ones((1, 2)))
        return model, {name: model.part(name) for name in features}

    return build


class Stateful(layers.Layer):
    """Has every kind of state that Keras does not list as a weight."""

    def __init__(self, name):
        super().__init__(name=name)
        self.kernel = self.add_weight(shape=())
        self.dropout = layers.Dropout(0.5)
        self.direct = tf.Variable(0.0)
        self.listed = [tf.Variable(0.0), tf.Variable(0.0)]
        self.plain = types.SimpleNamespace(count=tf.Variable(0.0))
        self.generator = tf.random.Generator.from_seed(0)
        self.mean = keras.metrics.Mean()

    def call(self, x):
        return self.dropout(x)

    def others(self):
        return [self.direct, *self.listed, self.plain.count, self.generator.state, *self.mean.variables]


in_list = subclassed(lambda parts: list(parts.values()))
# The model, its parts, and whether Keras paths tell the parts apart.
MODELS = {
    "sequential": (sequential, dense, True),
    "list": (in_list, dense, True),
    "dictionary": (subclassed(dict), dense, True),
    "dictionary of unnamed layers": (subclassed(dict), lambda name: dense(), False),
    "plain object": (subclassed(lambda parts: types.SimpleNamespace(all=[*parts.values()])), dense, True),
    "nested sequential": (functional, lambda name: keras.Sequential([dense(), dense()], name=name), True),
    "nested functional": (functional, tower, False),
    "other state": (functional, Stateful, False),
    "other state in a list": (in_list, Stateful, False),
    "dropout": (sequential, lambda name: layers.Dropout(0.5, name=name), False),
}
QUICK = ("list", "dictionary of unnamed layers", "nested functional", "other state")


def build(kind, features, compiles=True):
    model, parts = MODELS[kind][0](features, MODELS[kind][1])
    variables = {
        f"{name}/{index}": variable
        for name, part in parts.items()
        for index, variable in enumerate([*part.variables, *getattr(part, "others", list)()])
    }
    if compiles and model.trainable_variables:
        model.compile("adam")
        model.optimizer.build(model.trainable_variables)
        variables = with_slots(model, variables)
    return model, variables


@pytest.mark.parametrize(
    ("kind", "earlier_release"),
    [
        pytest.param(kind, earlier, marks=[] if kind in QUICK else pytest.mark.full)
        for kind in MODELS
        for earlier in {False, MODELS[kind][2]}
    ],
)
def test_reordered_parts(tmp_path, kind, earlier_release):
    model, variables = build(kind, FEATURES)
    expected = saved(model, tmp_path, lambda _: variables, earlier_release=earlier_release)
    for features in (FEATURES, ["item", "city", "user"]):
        model, variables = build(kind, features)
        assert restore(state_of(model), tmp_path) == ()
        np.testing.assert_equal(values(variables), expected)


def test_an_evaluator_without_optimizer_restores_a_list_of_layers(tmp_path):
    model, variables = build("list", FEATURES)
    expected = saved(model, tmp_path, lambda _: variables)
    model, variables = build("list", sorted(FEATURES), compiles=False)
    assert restore(TrainingState(model), tmp_path) == ()
    np.testing.assert_equal(values(variables), {label: expected[label] for label in variables})


def test_state_that_an_earlier_release_did_not_name_is_reported(tmp_path):
    model, variables = build("other state", FEATURES)
    saved(model, tmp_path, lambda _: variables, earlier_release=True)
    assert restore(state_of(build("other state", FEATURES)[0]), tmp_path) == ()
    (note,) = restore(state_of(build("other state", sorted(FEATURES))[0]), tmp_path)
    assert "have no name and were restored in order" in note


def test_lookup_tables_follow_their_layers(tmp_path):
    def make(features):
        x, lookups = (
            keras.Input((), dtype="string"),
            {name: layers.StringLookup(name=name) for name in features},
        )
        for lookup in lookups.values():
            lookup.adapt(["a"])
        return keras.Model(x, [lookup(x) for lookup in lookups.values()]), lookups

    model, lookups = make(FEATURES)
    for name, lookup in lookups.items():
        lookup.update_state([name])
    save(state_of(model), tmp_path)
    model, lookups = make(sorted(FEATURES))
    assert restore(state_of(model), tmp_path) == ()
    for name, lookup in lookups.items():
        assert lookup.token_counts.export()[0].numpy().tolist() == [name.encode()]


def test_metrics_follow_their_outputs(tmp_path):
    def make(outputs, metrics):
        x, y = keras.Input((2,)), np.ones((2, 2), "float32")
        model = keras.Model(x, [dense(name)(x) for name in outputs])
        model.compile("sgd", ["mse"] * 2, metrics={name: metrics for name in outputs})
        return model, TrainingState(model, tf.data.Dataset.from_tensors((y, (y, y))))

    model, state = make(["click", "buy"], ["mae", "mse"])
    state.variables()
    fill({str(index): variable for index, variable in enumerate(model.metrics_variables)})
    save(state, tmp_path)
    other, state = make(["buy", "click"], ["mse", "mae"])
    assert restore(state, tmp_path) == ()
    assert other.get_metrics_result() == model.get_metrics_result()


class Block(layers.Layer):
    def __init__(self):
        super().__init__()
        self.parts = [dense(f"{self.name}_gate"), layers.Bidirectional(layers.SimpleRNN(1))]
        self.by_name = {layer.name: layer for layer in self.parts}

    def call(self, x):
        return self.parts[1](self.parts[0](x)[:, None])


@both_formats
def test_generated_names_do_not_count(tmp_path, earlier_release):
    def make():
        x = keras.Input((2,))
        hidden = Block()(Block()(dense()(x)))
        model = keras.Model(x, [dense()(hidden), dense()(hidden)])
        model.compile("adam", ["mse"] * 2, metrics=[["mae"], [keras.metrics.AUC()]])
        y = np.ones((2, 2), "float32")
        state = TrainingState(model, tf.data.Dataset.from_tensors((y, (y, y))))
        state.variables()
        return state, dict(enumerate([*model.weights, *model.optimizer.variables, *model.metrics_variables]))

    state, expected = make()
    fill({str(index): variable for index, variable in expected.items()})
    save(state, tmp_path, earlier_release=earlier_release)
    keras.backend.clear_session()
    Block(), dense()  # The generated names now overlap with the saved ones, shifted by one.
    state, variables = make()
    assert restore(state, tmp_path) == ()
    np.testing.assert_equal(values(variables), values(expected))


@both_formats
def test_renamed_layers_go_by_position_with_one_warning(tmp_path, earlier_release):
    expected = saved(ranker(), tmp_path, earlier_release=earlier_release)
    model = ranker(["member", "item", "town"])
    (note,) = restore(state_of(model), tmp_path)
    assert "`member` from `user`, `town` from `city`" in note and "item" not in note
    renamed = {k.replace("user", "member").replace("city", "town"): v for k, v in expected.items()}
    np.testing.assert_equal(values(by_path(model)), renamed)


@both_formats
@pytest.mark.parametrize("features", [["item", "city", "device"], ["device", "city", "item"]])
def test_a_replaced_table_among_moved_ones_raises(tmp_path, features, earlier_release):
    expected = saved(ranker(), tmp_path, earlier_release=earlier_release)
    model = ranker(features)
    before = values(by_path(model))
    with pytest.raises(
        CheckpointMismatchError, match=r"(?s)\(user/embeddings.*\(device/embeddings.*allow_missing"
    ):
        restore(state_of(model), tmp_path)
    np.testing.assert_equal(values(by_path(model)), before)
    restore(TrainingState(model, allow_missing=["input", "user", "device"]), tmp_path)
    np.testing.assert_equal(values(by_path(model)), {k: expected.get(k, v) for k, v in before.items()})


def test_a_renamed_parent_does_not_swap_its_named_layers(tmp_path):
    def make(name, features):
        return keras.Sequential([keras.Input((2,)), keras.Sequential([*map(dense, features)], name=name)])

    save(state_of(make("old", ["a", "b"])), tmp_path)
    with pytest.raises(CheckpointMismatchError, match="new/a/kernel"):
        restore(state_of(make("new", ["b", "a"])), tmp_path)


def test_unnamed_layers_beside_moved_ones_are_reported(tmp_path):
    saved(ranker(hidden=lambda x: dense()(x)), tmp_path)
    assert restore(state_of(ranker(hidden=lambda x: dense()(x))), tmp_path) == ()
    model = ranker(sorted(FEATURES), hidden=lambda x: dense()(x))
    (note,) = restore(state_of(model), tmp_path)
    assert all(layer.name in note for layer in model.layers if layer.name.startswith("dense"))


def test_slots_do_not_move_to_another_trained_table(tmp_path):
    def make(frozen):
        model = ranker()
        model.get_layer(frozen).trainable = False
        return state_of(model)

    save(make("user"), tmp_path)
    with pytest.raises(CheckpointMismatchError, match="only in the program: .*user_embeddings_momentum"):
        restore(make("item"), tmp_path)


def test_other_shapes_recommend_a_warm_start_only(tmp_path):
    saved(ranker(), tmp_path)
    with pytest.raises(CheckpointMismatchError, match="checkpoint.warm_start") as caught:
        restore(TrainingState(ranker(rows=8), allow_missing=["*"]), tmp_path)
    assert "allow_missing" not in str(caught.value)


@pytest.mark.parametrize(
    ("features", "allowed"), [(FEATURES, ["*"]), (FEATURES[1:], ["input", "user", "device"])]
)
def test_a_new_table_is_allowed_to_be_missing(tmp_path, features, allowed):
    expected = saved(ranker(), tmp_path)
    model = ranker(["device", *features])
    before = values(by_path(model))
    restore(TrainingState(model, allow_missing=allowed), tmp_path)
    np.testing.assert_equal(values(by_path(model)), {k: expected.get(k, v) for k, v in before.items()})


def test_a_restored_normalization_uses_the_restored_statistics(tmp_path):
    first, second = (keras.Sequential([keras.Input((1,)), layers.Normalization()]) for _ in range(2))
    first.layers[0].adapt(np.array([[1.0], [5.0]]))
    save(state_of(first), tmp_path)
    restore(state_of(second), tmp_path)
    assert second(np.array([[7.0]])).numpy().item() == (7 - 3) / 2


def test_names_do_not_depend_on_unrelated_classes(tmp_path):
    expected = saved(ranker(), tmp_path)

    class Total(keras.metrics.Sum):
        """Has the name of a variable of every `Mean`."""

    model = ranker()
    assert restore(state_of(model), tmp_path) == ()
    np.testing.assert_equal(values(by_path(model)), expected)
    assert Total in keras.metrics.Sum.__subclasses__()
