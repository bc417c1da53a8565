"""`warm_start` loads what a changed model shares with a checkpoint, and reports the rest."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, optimizers

from tests.checkpoint import jobs
from tests.checkpoint.changed_models import (
    FEATURES,
    Holder,
    by_path,
    data,
    fill,
    ranker,
    save,
    state_of,
    values,
)
from tests.stored_data.test_golden_checkpoints import GOLDEN
from tests.support.tiers import short
from tests.synchronous.mirrored.conftest import float64
from tfdist_ext import errors
from tfdist_ext.checkpoint import warm_start

pytestmark = pytest.mark.quick
__all__ = ["float64"]


def saved(model, folder, **options):
    fill(by_path(model))
    model.optimizer.variables[0].assign(7)
    save(state_of(model), folder, **options)
    return values(by_path(model))


@pytest.fixture(scope="module")
def yesterday(tmp_path_factory):
    folder = tmp_path_factory.mktemp("yesterday")
    return folder, saved(ranker(), folder)


@pytest.mark.parametrize("earlier_release", [False, True])
def test_metrics_that_are_not_built_yet_are_not_reported(tmp_path, caplog, earlier_release):
    def build():
        model = keras.Sequential([keras.Input((2,)), layers.Dense(1, "sigmoid", name="top")])
        model.compile("adagrad", "binary_crossentropy", metrics=[keras.metrics.AUC(name="auc")])
        return model

    (old := build()).train_on_batch(np.ones((2, 2)), np.ones(2))
    save(state_of(old), tmp_path, earlier_release=earlier_release)
    report = warm_start(build(), tmp_path, slots=True)
    assert (report.initialized, report.unused, report.warnings) == ({}, (), ())
    assert "top/kernel" in report.loaded and "Warm start" not in caplog.text


@pytest.mark.parametrize(("rows", "earlier_release"), [(9, False), (4, False), (9, True)])
def test_common_rows_of_tables_and_slots(tmp_path, caplog, rows, earlier_release):
    old = saved(ranker(), tmp_path, earlier_release=earlier_release)
    model = ranker(["device", "city", "user"], rows, optimizer=optimizers.Adam(0.5))
    expected = values(by_path(model))
    for name in expected.keys() & old.keys():
        expected[name][:6] = old[name][:rows]
    report = warm_start(model, tmp_path, slots=True)
    np.testing.assert_equal(values(by_path(model)), expected)
    assert (int(model.optimizer.iterations), float(model.optimizer.learning_rate)) == (7, 0.5)
    slots = ("", "/momentum", "/velocity")
    assert report.resized == {
        f"{name}/embeddings{slot}": (6, rows) for name in ("city", "user") for slot in slots
    }
    assert set(report.loaded) == {f"head/{name}{slot}" for name in ("kernel", "bias") for slot in slots} | {
        model.optimizer.variables[0].path
    }
    assert report.initialized == {"device/embeddings": "not in the checkpoint"}
    assert (report.step, report.unused, report.warnings) == (1, ("item/embeddings",), ())
    assert str(report) in caplog.text and f"user/embeddings (6 to {rows} rows)" in caplog.text


@pytest.mark.parametrize(
    "folder", sorted(GOLDEN.glob("*/parameter_servers")), ids=lambda path: path.parent.name
)
def test_checkpoints_of_earlier_releases(folder):
    ids = keras.Input((2,), dtype="int32")
    rows = layers.Flatten()(layers.Embedding(12, 3, name="table")(ids))
    model = keras.Model(ids, layers.Dense(1, name="output")(rows))
    model.compile(optimizers.SGD(momentum=0.5), "mse")
    report = warm_start(model, folder, slots=True)
    assert (report.initialized, report.unused, report.warnings) == ({}, (), ())
    (checkpoint,) = folder.glob("checkpoint-*")
    reader = tf.train.load_checkpoint(f"{checkpoint}/state")
    found = values(by_path(model))
    for name, key in (("", "_trainable_variables/0"), ("/momentums", "_variables/2")):
        expected = reader.get_tensor(f"model/optimizer/{key}/.ATTRIBUTES/VARIABLE_VALUE")
        np.testing.assert_array_equal(found[f"table/embeddings{name}"][:10], expected)


def test_the_optimizer_is_left_alone_by_default(yesterday):
    model = ranker()
    warm_start(model, yesterday[0])
    assert not model.optimizer.built and int(model.optimizer.iterations) == 0
    np.testing.assert_equal(model.get_weights(), [yesterday[1][weight.path] for weight in model.weights])


@pytest.mark.parametrize(
    ("features", "rename", "origins"),
    [
        (["member", "item"], {"user": "member"}, ["user", "item"]),
        (["user", "item"], {"user": "item", "item": "user"}, ["item", "user"]),
        (["item"], {"user/embeddings": "item/embeddings"}, ["user"]),
    ],
)
def test_rename(yesterday, features, rename, origins):
    model = ranker(features)
    warm_start(model, yesterday[0], rename=rename, slots=True)
    found = values(by_path(model))
    for name, origin in zip(features, origins, strict=True):
        for suffix in ("/embeddings", "/embeddings/_velocities"):
            np.testing.assert_array_equal(found[name + suffix], yesterday[1][origin + suffix])


def test_other_widths_and_excluded_layers_keep_their_values(yesterday):
    model = ranker(["user"], width=3)
    before = model.get_weights()
    report = warm_start(model, yesterday[0])
    assert (
        report.initialized["user/embeddings"]
        == "float32[6, 2] in the checkpoint, float32[6, 3] in the program"
    )
    np.testing.assert_equal(model.get_weights(), [*before[:2], yesterday[1]["head/bias"]])
    model = ranker(["user"])
    before = model.get_weights()
    assert set(warm_start(model, yesterday[0], exclude="head").initialized) == {"head/kernel", "head/bias"}
    np.testing.assert_equal(model.get_weights(), [yesterday[1]["user/embeddings"], *before[1:]])


def test_the_rows_of_a_kernel_are_not_copied(tmp_path):
    first, second = (keras.Sequential([keras.Input((n,)), layers.Dense(1, name="head")]) for n in (2, 3))
    save(state_of(first), tmp_path)
    assert list(warm_start(second, tmp_path).initialized) == ["head/kernel"]


@pytest.mark.parametrize("rows", [6, 4])
def test_floats_are_cast(yesterday, rows):
    model = ranker(["user"], rows, dtype="float16")
    warm_start(model, yesterday[0])
    np.testing.assert_array_equal(
        model.get_weights()[0], yesterday[1]["user/embeddings"][:rows].astype("float16")
    )


def test_unnamed_layers(tmp_path):
    def make(num_layers):
        model = ranker(["user"], hidden=keras.Sequential([layers.Dense(2) for _ in range(num_layers)]))
        return model, model.layers[2].layers

    model, old = make(2)
    saved(model, tmp_path)
    model, new = make(2)
    (warning,) = warm_start(model, tmp_path).warnings
    assert "matched by class and order" in warning and f"/{old[1].name}`" in warning
    np.testing.assert_equal([layer.get_weights() for layer in new], [layer.get_weights() for layer in old])

    model, new = make(3)
    before = [layer.get_weights() for layer in new]
    assert list(warm_start(model, tmp_path).initialized.values()) == ["no unique name; pass `rename`"] * 6
    np.testing.assert_equal([layer.get_weights() for layer in new], before)
    warm_start(model, tmp_path, rename={old[1].name: new[2].name})
    np.testing.assert_equal([layer.get_weights() for layer in new], [*before[:2], old[1].get_weights()])


def test_unnamed_layers_beside_moved_ones_are_not_guessed(tmp_path):
    saved(ranker(hidden=lambda x: layers.Dense(2)(x)), tmp_path)
    report = warm_start(ranker(sorted(FEATURES), hidden=lambda x: layers.Dense(2)(x)), tmp_path)
    assert list(report.initialized.values()) == ["no unique name; pass `rename`"] * 6


def test_dictionary_keys_name_unnamed_layers(tmp_path):
    old, new = (
        Holder(some, lambda _: layers.Embedding(6, 2), dict) for some in (FEATURES, ["device", "user"])
    )
    with pytest.raises(ValueError, match="is not built"):
        warm_start(new, tmp_path)
    for model in (old, new):
        model(np.arange(2))
    save(state_of(old), tmp_path)
    assert warm_start(new, tmp_path).loaded == ("held.user/embeddings",)
    np.testing.assert_equal(new.part("user").get_weights(), old.part("user").get_weights())


def with_lookup(lookup, shape=()):
    x = keras.Input(shape, dtype="string")
    model = keras.Model(x, layers.Dense(1, name="head")(layers.Embedding(9, 2, name="words")(lookup(x) * 1)))
    model.compile("sgd", "mse")
    return model


LOOKUPS = {
    "lookup": lambda tokens: with_lookup(layers.StringLookup(vocabulary=list(tokens))),
    "text": lambda tokens: with_lookup(layers.TextVectorization(vocabulary=list(tokens)), (1,)),
}


@pytest.mark.parametrize("kind", short(["lookup"], LOOKUPS))
def test_a_table_is_loaded_only_if_its_tokens_keep_their_ids(tmp_path, kind):
    old = saved(LOOKUPS[kind]("abc"), tmp_path)
    for tokens, keeps_ids in {"abc": True, "abcd": True, "acb": False, "dabc": False, "bc": False}.items():
        model = LOOKUPS[kind](tokens)
        before = model.get_weights()[0]
        report = warm_start(model, tmp_path)
        np.testing.assert_array_equal(
            model.get_weights()[0], old["words/embeddings"] if keeps_ids else before
        )
        assert ("have changed" in str(report), report.warnings) == (not keeps_ids, ())


def test_other_hash_bins_change_the_ids(tmp_path):
    saved(with_lookup(layers.Hashing(5)), tmp_path)
    assert not warm_start(with_lookup(layers.Hashing(5)), tmp_path).initialized
    assert list(warm_start(with_lookup(layers.Hashing(9)), tmp_path).initialized) == ["words/embeddings"]


def test_vocabularies_that_cannot_be_traced_or_compared_are_reported(tmp_path):
    def nested(tokens):
        lookup = layers.StringLookup(vocabulary=list(tokens), name="ids")
        return with_lookup(keras.Sequential([keras.Input((), dtype="string"), lookup]))

    for earlier_release, cause in ((False, "differ"), (True, "are not recorded")):
        saved(nested("ab"), tmp_path / cause, earlier_release=earlier_release)
        (warning,) = warm_start(nested("ba"), tmp_path / cause).warnings
        assert f"The vocabularies of `ids` {cause}" in warning


@pytest.mark.full
@pytest.mark.usefixtures("float64")
@pytest.mark.parametrize("optimizer", ["nadam", "adam", "adafactor"])
def test_training_continues_as_if_the_old_model_had_the_new_rows(tmp_path, optimizer):
    old = ranker(optimizer=optimizer)
    old.fit(data(), verbose=0, shuffle=False)
    save(state_of(old), tmp_path)
    # Adafactor's step depends on the size of the table.
    new = ranker(sorted(FEATURES), 6 if optimizer == "adafactor" else 9, optimizer=optimizer)
    warm_start(new, tmp_path, slots=True)
    for model in (old, new):
        model.fit(data(), verbose=0, shuffle=False)
    found = values(by_path(new))
    for name, expected in values(by_path(old)).items():
        # The three tables are added in another order.
        np.testing.assert_allclose(np.atleast_1d(found[name])[:6], expected, rtol=1e-12)


@pytest.mark.parametrize(
    ("options", "rows", "counter", "warning"),
    [
        ({"use_ema": True}, 6, 7, ""),
        ({"use_ema": True}, 9, 0, "moving averages"),
        ({"learning_rate": optimizers.schedules.CosineDecay(0.1, 5)}, 6, 0, "schedule"),
        ({"gradient_accumulation_steps": 2}, 6, 6, ""),
    ],
)
def test_iterations(tmp_path, options, rows, counter, warning):
    old = saved(ranker(optimizer=optimizers.Adam(**options)), tmp_path)
    inner = optimizers.Adam(**options)
    model = ranker(rows=rows, optimizer=optimizers.LossScaleOptimizer(inner))
    report = warm_start(model, tmp_path, slots=True)
    assert int(inner.variables[0]) == counter
    assert [warning in one for one in report.warnings] == [True] * bool(warning)
    found = values(by_path(model))
    np.testing.assert_array_equal(found["head/kernel/_momentums"], old["head/kernel/_momentums"])
    assert not np.any(found.get("head/kernel/_accumulated_gradients"))


def test_a_killed_script_resumes_its_own_run(yesterday, tmp_path):
    def script(folder, *callbacks):
        keras.utils.set_random_seed(1)
        model = ranker(["device", "user"], 9)
        warm_start(model, yesterday[0], slots=True)
        history = jobs.fit(jobs.manager(folder, model, data()), *callbacks, epochs=2, shuffle=False)
        return history, values(by_path(model)), int(model.optimizer.iterations)

    whole = script(tmp_path / "whole")
    assert script(tmp_path / "killed", jobs.Interrupt(steps=6))[0] is None
    np.testing.assert_equal(script(tmp_path / "killed", jobs.Interrupt()), whole)
    assert whole[2] == 7 + 8


@pytest.mark.parametrize("place", ["{}", "memory://{}"])
def test_step_selects_the_checkpoint(tmp_path, place):
    folder, model = place.format(tmp_path), ranker()
    first = saved(model, folder)
    model.set_weights([weight * 2 for weight in model.get_weights()])
    save(state_of(model), folder, 2)
    for step, factor in ((1, 1), (None, 2)):
        assert warm_start(model, folder, step=step).step == factor
        np.testing.assert_array_equal(model.get_weights()[0], first["user/embeddings"] * factor)


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        (
            {"rename": {"usr": "user"}},
            errors.CheckpointMismatchError,
            "checkpoint has no 'usr'. Use one of: user",
        ),
        ({"rename": {"user": "member"}}, errors.CheckpointMismatchError, "model has no 'member'"),
        ({"exclude": ["tail"]}, errors.CheckpointMismatchError, "'tail' of argument `exclude` matches no"),
        ({"exclude": ["*"]}, errors.CheckpointMismatchError, "No variable of the model can be loaded"),
        ({"slots": True}, errors.CheckpointMismatchError, r"\['accumulator'\].*slots=False"),
        ({"step": 5}, errors.CheckpointError, r"no checkpoint of step 5.*\[1\]"),
        ({"step": "1"}, TypeError, "`step` must be an integer"),
        ({"rename": ["user"]}, TypeError, "`rename` must be a dictionary"),
    ],
)
def test_bad_arguments_change_nothing(yesterday, arguments, error, message):
    model = ranker(optimizer="adagrad")
    before = model.get_weights()
    with pytest.raises(error, match=message):
        warm_start(model, yesterday[0], **arguments)
    np.testing.assert_equal(model.get_weights(), before)


def test_no_checkpoint_no_match_and_no_optimizer(yesterday, tmp_path):
    model = keras.Sequential([keras.Input((2,)), layers.Dense(1, name="other")])
    for folder in (tmp_path, tmp_path / "missing"):
        with pytest.raises(errors.CheckpointError, match="There is no checkpoint in"):
            warm_start(model, folder)
    assert not list(tmp_path.iterdir())
    with pytest.raises(
        errors.CheckpointMismatchError, match=r"other/kernel.*The checkpoint has: user/embeddings"
    ):
        warm_start(model, yesterday[0])
    with pytest.raises(ValueError, match=r"Call `model\.compile`"):
        warm_start(model, yesterday[0], slots=True)


def adaptable(rows=6):
    return keras.Sequential(
        [
            keras.Input((3,), dtype="int32"),
            layers.Embedding(rows, 4, name="table"),
            layers.Conv1D(4, 2, name="filter"),
            layers.EinsumDense("abc,cde->abde", (None, 2, 3), name="heads"),
            layers.Dense(2, name="head"),
        ]
    )


def with_lora(model, **arguments):
    for layer in model.layers:
        layer.enable_lora(**arguments)
    return model


IDS = np.arange(6, dtype="int32").reshape(2, 3)


def randomized_and_saved(model, folder):
    rng = np.random.default_rng(0)
    model.set_weights([rng.normal(size=weight.shape) / 2 for weight in model.weights])
    save(state_of(model), folder)
    return model


@pytest.fixture(scope="module")
def fine_tuned(tmp_path_factory):
    folder = tmp_path_factory.mktemp("lora")
    return folder, randomized_and_saved(with_lora(adaptable(), rank=2, lora_alpha=6), folder)(IDS)


@pytest.mark.parametrize(
    ("rows", "lora"), [(6, None), (9, None), (6, (2, 6)), (6, (2, 2)), (6, (1, 3))], ids=str
)
def test_lora_fine_tuning_is_kept(fine_tuned, rows, lora):
    folder, expected = fine_tuned
    model = with_lora(adaptable(rows), rank=lora[0], lora_alpha=lora[1]) if lora else adaptable(rows)
    report = warm_start(model, folder)
    # Keras adds LoRA weights in float32, through four layers.
    np.testing.assert_allclose(model(IDS), expected, rtol=1e-5, atol=1e-5)
    assert report.unused == ()
    merged = "The LoRA adapters of `table`, `filter`, `heads`, `head` were merged into their weights."
    assert report.warnings == (() if lora == (2, 6) else (merged,))


def test_an_unrecorded_lora_alpha_is_reported(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("tfdist_ext._src.checkpoint.tensors.contents.LORA_SCALES", ".other")
        old = randomized_and_saved(with_lora(adaptable(), rank=2), tmp_path)
    model = adaptable()
    assert "does not record `lora_alpha` for `table`" in warm_start(model, tmp_path).warnings[-1]
    np.testing.assert_allclose(model(IDS), old(IDS), rtol=1e-5, atol=1e-5)


def test_an_adapter_of_a_quantized_layer_is_reported_as_lost(tmp_path):
    def quantized():
        model = keras.Sequential([keras.Input((4,)), layers.Dense(2, name="head", dtype="float32")])
        model.quantize("int8")
        return model

    save(state_of(with_lora(quantized(), rank=1)), tmp_path)
    assert "fine-tuning of `head` is lost" in warm_start(quantized(), tmp_path).warnings[-1]


def backbone(name=None, named=False):
    hidden = [layers.Dense(3, name=f"hidden{number}" if named else None) for number in range(2)]
    return keras.Sequential([keras.Input((3,)), *hidden], name=name)


def around(*towers):
    x = keras.Input((3,))
    return keras.Model(x, layers.Dense(3)(layers.Concatenate()([tower(x) for tower in towers])))


@pytest.mark.parametrize(("name", "named"), [("base", True), ("base", False), (None, False)])
def test_a_saved_model_is_found_in_a_larger_one_and_the_reverse(name, named, tmp_path):
    old, inner = randomized_and_saved(backbone(name, named), tmp_path / "small"), backbone(name, named)
    larger = around(inner)
    report = warm_start(larger, tmp_path / "small")
    np.testing.assert_equal(inner.get_weights(), old.get_weights())
    assert len(report.initialized) == 2 and f"loaded into `{inner.name}`" in report.warnings[0]
    randomized_and_saved(larger, tmp_path / "large")
    assert len(warm_start(old, tmp_path / "large").unused) == 2
    np.testing.assert_equal(old.get_weights(), inner.get_weights())


def test_equal_towers_need_a_choice(tmp_path):
    old, towers = randomized_and_saved(backbone(), tmp_path), [backbone("user"), backbone("item")]
    with pytest.raises(errors.CheckpointMismatchError, match="`user`, `item` match equally well.*'': 'user'"):
        warm_start(around(*towers), tmp_path)
    assert len(warm_start(around(*towers), tmp_path, rename={"": "item"}).loaded) == 4
    np.testing.assert_equal(towers[1].get_weights(), old.get_weights())
