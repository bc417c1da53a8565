"""The manager and `warm_start` take over from a directory of `tf.train.CheckpointManager`."""

import functools
import shutil

import fsspec
import keras
import numpy as np
import pytest
import tensorflow as tf
from keras.layers import BatchNormalization, Dense, Dropout

from tests.checkpoint.stock.stock_jobs import batches, network, save, train, values
from tests.support.tiers import short
from tfdist_ext import errors
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState, warm_start

pytestmark = pytest.mark.quick
full = pytest.mark.full
assert_equal = np.testing.assert_array_equal


def stepped(model, optimizer=None):
    """Gives all weights and slots distinct values, at step 1."""
    for one in model.weights:
        one.assign(np.random.uniform(1, 2, one.shape))
    (optimizer or model.optimizer).apply_gradients([(one * 1, one) for one in model.trainable_variables])
    return model


def restore(directory, model=None, **objects):
    return TrainingCheckpointManager(TrainingState(model, **objects), directory).restore_or_initialize()


def fit(directory, model, data, *callbacks, epochs=4, **arguments):
    manager = TrainingCheckpointManager(TrainingState(model), directory, save=EverySteps(5), keep=LatestN(1))
    callbacks = [manager.keras_callback(), *callbacks]
    return model.fit(data, epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks, **arguments)


def failing_at(step):
    class Failing(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if int(self.model.optimizer.iterations) == step:
                raise ZeroDivisionError

    return Failing()


def files_of(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


# The input, the saved step, the arguments of both runs, and those of the continued one.
RUNS = {
    "two epochs": (batches, 12, {}, {}),
    "initial_epoch": (batches, 12, {}, {"initial_epoch": 2}),
    "within an epoch": (batches, 8, {}, {}),
    "repeated": (lambda: batches().repeat(), 11, {"steps_per_epoch": 5}, {}),
    "epochs within a pass": (lambda: batches(4), 6, {"steps_per_epoch": 6}, {}),
    "epochs of a whole pass": (batches, 12, {"steps_per_epoch": 6}, {}),
    "unknown length": (lambda: batches().filter(lambda x, y: True), 12, {}, {"initial_epoch": 2}),
}


@pytest.mark.parametrize("run", short(["two epochs"], RUNS))
def test_fit_equals_the_uninterrupted_run_through_a_restart(tmp_path, caplog, run):
    data, step, both, own = RUNS[run]
    expected = train(tmp_path, network(extra=[BatchNormalization]), data(), step, **both)
    before = files_of(tmp_path)
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, network(extra=[BatchNormalization]), data(), failing_at(17), **both, **own)
    fit(tmp_path, model := network(extra=[BatchNormalization]), data(), **both, **own)
    assert_equal(values(model), expected)
    assert caplog.text.count("it lacks the input position") == 1 and "is ignored" not in caplog.text
    assert files_of(tmp_path).items() >= before.items()


@full
def test_a_fit_that_failed_before_its_first_save_starts_from_the_stock_checkpoint_again(tmp_path):
    expected, model, data = train(tmp_path, network(), batches()), network(), batches()
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, model, data, failing_at(13))
    assert fit(tmp_path, model, data).epoch == [2, 3]
    assert_equal(values(model), expected)


@full
def test_edits_after_an_explicit_restore_are_kept(tmp_path):
    train(tmp_path, network(), batches())
    state = TrainingState(model := network(), batches())
    manager = TrainingCheckpointManager(state, tmp_path)
    assert manager.restore_or_initialize().step == 12
    model.optimizer.learning_rate, before = 0.0, model.get_weights()
    assert model.fit(state.dataset, epochs=3, callbacks=[manager.keras_callback()], shuffle=False).epoch == [
        2
    ]
    np.testing.assert_equal(model.get_weights(), before)
    assert manager.steps() == [18]


@full
def test_an_epoch_that_is_unknown_or_beyond_the_last_is_reported(tmp_path, caplog):
    train(tmp_path, network(), batches())
    with pytest.raises(errors.CheckpointError, match="as `initial_epoch`"):
        fit(tmp_path, network(), batches().filter(lambda x, y: True))
    assert not fit(tmp_path, network(), batches(), epochs=2).epoch and "nothing is left" in caplog.text


@full
@pytest.mark.parametrize("counter", [tf.Variable, lambda n: keras.Variable(float(n))], ids=["tf", "keras"])
def test_the_saved_epoch_outlasts_a_second_compile(tmp_path, caplog, counter):
    def after_epoch(epoch, logs):
        if epoch == 2:
            save(tmp_path, net=old, optimizer=old.optimizer, epoch=counter(3), best_epoch=counter(1))

    old, data = network(), batches()
    old.fit(data, epochs=2, shuffle=False, verbose=0)
    old.compile(keras.optimizers.Adam(0.05), "mse")
    saving = keras.callbacks.LambdaCallback(on_epoch_end=after_epoch)
    old.fit(data, initial_epoch=2, epochs=4, shuffle=False, verbose=0, callbacks=[saving])
    assert fit(tmp_path, model := network(), batches()).epoch == [3]
    assert_equal(values(model), values(old))
    assert "lacks the input position, random state" in caplog.text and "`epoch`=3 counts" in caplog.text


@full
def test_smaller_batches_of_unknown_number_are_all_read(tmp_path):
    train(tmp_path, network(), batches())
    fit(tmp_path, model := network(), batches(4).filter(lambda x, y: True), initial_epoch=2)
    assert int(model.optimizer.iterations) == 12 + 2 * 12


LAYOUTS = {
    "guide": lambda path, model: save(
        path, step=tf.Variable(2), net=model, optimizer=model.optimizer, iterator=iter(batches())
    ),
    "root": lambda path, model: save(path, model, step=tf.Variable(2)),
    "model": lambda path, model: save(path, model=model),
    "no manager": lambda path, model: tf.train.Checkpoint(model=model).save(path / "ckpt"),
}
OPTIMIZERS = {
    "adam": keras.optimizers.Adam,
    "sgd": keras.optimizers.SGD,
    "adafactor": keras.optimizers.Adafactor,
    "loss scale": lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.Adam()),
    "averaged": lambda: keras.optimizers.Nadam(use_ema=True),
}


@pytest.mark.parametrize("optimizer", short(["adam"], OPTIMIZERS))
@pytest.mark.parametrize("layout", short(["guide", "root"], LAYOUTS))
def test_usual_layouts(tmp_path, layout, optimizer):
    build = functools.partial(
        network, OPTIMIZERS[optimizer], extra=[BatchNormalization, lambda: Dropout(0.5)]
    )
    LAYOUTS[layout](tmp_path, old := stepped(build()))
    restored = restore(tmp_path, model := build())
    assert_equal(values(model), values(old))
    assert restored.step == 1 and ("['iterator', 'step']" in restored.notes[-1]) == (layout == "guide")
    assert not warm_start(model := build(), tmp_path, slots=True).initialized
    assert_equal(values(model), values(old))


@full
def test_a_checkpoint_of_the_stock_mirrored_strategy(tmp_path):
    with tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"]).scope():
        old = network(extra=[BatchNormalization])
        old.optimizer.build(old.trainable_variables)
        old.optimizer.iterations.assign(7)
    save(tmp_path, model=old, optimizer=old.optimizer)
    assert restore(tmp_path, model := network(extra=[BatchNormalization])).step == 7
    assert_equal(values(model), values(old))


def chain(*layers):
    x = inputs = keras.Input((2,))
    for name in layers:
        x = Dense(2, name=name)(x)
    return keras.Model(inputs, x)


def test_several_models_need_their_keywords(tmp_path):
    def objects():
        optimizers = {name: keras.optimizers.Adam() for name in ("first", "second")}
        return {"generator": chain(None), "critic": chain(None), **optimizers}

    old, new = objects(), objects()
    stepped(old["generator"], old["first"]), stepped(old["critic"], old["second"])
    save(tmp_path, **old)
    for load in (restore, lambda path, model: warm_start(model, path)):
        with pytest.raises(
            errors.CheckpointMismatchError, match=r"\['critic', 'generator'\].* could be the model"
        ):
            load(tmp_path, chain(None))
    assert restore(tmp_path, **new).step == 1
    for name in old:
        np.testing.assert_equal(*([one.numpy() for one in side[name].variables] for side in (old, new)))
    warm_start(model := chain(None), tmp_path, rename={"generator": ""})
    np.testing.assert_equal(model.get_weights(), old["generator"].get_weights())


def test_a_custom_loop_gets_its_objects_and_learns_what_is_missing(tmp_path):
    def iterator():
        return iter(tf.data.Dataset.range(9))

    next(old := iterator())
    save(tmp_path, net=chain("a"), step=tf.Variable(5), iterator=old)
    objects = {"step": tf.Variable(0), "iterator": iterator(), "mean": keras.metrics.Mean()}
    restored = restore(tmp_path, chain("a"), optimizer=keras.optimizers.Adam(), **objects)
    assert (restored.step, int(objects["step"]), int(next(objects["iterator"]))) == (5, 5, 1)
    assert "lacks the state of the optimizer" in restored.notes[0]
    state = TrainingState(iterator=objects["iterator"], allow_missing=["input"])
    TrainingCheckpointManager(state, tmp_path / "ours").save(6, wait=True)
    restore(tmp_path / "ours", iterator=(resumed := iterator()))
    assert int(next(resumed)) == 2


def compiled(model, optimizer="adam", frozen=None):
    if frozen:
        model.get_layer(frozen).trainable = False
    model.compile(optimizer, "mse")
    return model


CHANGES = {
    "another position": lambda: compiled(chain("b", "a"), frozen="b"),
    "only in the program": lambda: compiled(chain("a", "b", "c"), frozen="a"),
    "only in the checkpoint": lambda: compiled(chain("a", "b"), "sgd", "a"),
    "trained other variables": lambda: compiled(chain("a", "b"), frozen="b"),
    "the slot": lambda: compiled(chain("a", "b"), "adamax", "a"),
}


@pytest.mark.parametrize("message", CHANGES)
def test_a_mismatch_restores_nothing(tmp_path, message):
    save(tmp_path, model=stepped(compiled(chain("a", "b"), frozen="a")))
    before = (model := CHANGES[message]()).get_weights()
    with pytest.raises(errors.CheckpointMismatchError, match=message):
        restore(tmp_path, model)
    np.testing.assert_equal(model.get_weights(), before)
    assert int(model.optimizer.iterations) == 0


class Listed(keras.Model):
    def __init__(self):
        super().__init__()
        self.first, self.others = Dense(2), [Dense(2), BatchNormalization(), Dense(2, name="head")]

    def call(self, x):
        return functools.reduce(lambda x, layer: layer(x), self.others, self.first(x))


@full
def test_layers_in_a_list_are_reached_through_the_optimizer(tmp_path):
    old, new, warm = (compiled(Listed()) for _ in range(3))
    for model in (old, new, warm):
        fit(tmp_path / model.name, model, tf.data.Dataset.from_tensors((np.eye(2), np.eye(2))), epochs=1)
    save(tmp_path, net=stepped(old))
    with pytest.raises(errors.CheckpointMismatchError, match=r"(?s)moving_mean.*in a list"):
        restore(tmp_path, new)
    assert "moving_mean" in restore(tmp_path, new, allow_missing=["*/moving_*"]).notes[0]
    report = warm_start(warm, tmp_path, slots=True)
    assert len(report.initialized) == 2 and "does not track" in str(report)
    for model in (new, warm):
        sides = ([*one.trainable_variables, *one.optimizer.variables] for one in (old, model))
        np.testing.assert_equal(*([one.numpy() for one in side] for side in sides))


def test_warm_start_matches_a_changed_model_by_name(tmp_path):
    save(tmp_path / "chain", model=(old := stepped(compiled(chain("a", "b", "c")))))
    report = warm_start(model := chain("b", "a", "new", "d"), tmp_path / "chain", rename={"c": "d"})
    assert sorted(report.initialized) == ["new/bias", "new/kernel"]
    for here, saved in ("aa", "bb", "dc"):
        np.testing.assert_equal(model.get_layer(here).get_weights(), old.get_layer(saved).get_weights())
    assert warm_start(chain("a", "b", "new"), tmp_path / "chain").unused == ("c/kernel", "c/bias")
    save(tmp_path, model=network())
    assert warm_start(network(rows=60), tmp_path, step=1).resized == {"table/embeddings": (48, 60)}
    with pytest.raises(errors.CheckpointMismatchError, match="No variable"):
        warm_start(chain("a"), tmp_path)


def test_warm_start_keeps_the_order_of_unnamed_layers(tmp_path):
    save(tmp_path, model=(old := chain(None, None, None)))
    warm_start(model := chain("new", None, None, None), tmp_path)
    np.testing.assert_equal(model.get_weights()[2:], old.get_weights())
    with pytest.raises(errors.CheckpointMismatchError, match="no unique name"):
        warm_start(chain(None, None), tmp_path)


def test_warm_start_from_a_model_that_was_built_in_a_function(tmp_path):
    tf.function(old := keras.Sequential([Dense(2, name="fc"), Dense(2, name="fc_1")]))(tf.ones([1, 2]))
    save(tmp_path, model=old)
    warm_start(model := chain("fc", "fc_1"), tmp_path)
    np.testing.assert_equal(model.get_weights(), old.get_weights())


def test_a_copied_directory_with_absolute_paths_and_an_object_store(tmp_path):
    prefix = save(tmp_path / "old", model=(old := stepped(network())))
    (tmp_path / "old/checkpoint").write_text(f'model_checkpoint_path: "{prefix}"\n')
    shutil.copytree(tmp_path / "old", tmp_path / "new")
    fsspec.filesystem("memory").put(str(tmp_path / "new"), url := f"memory:/{tmp_path}", recursive=True)
    save(tmp_path / "old", model=network())
    for place in (tmp_path / "new", url):
        assert restore(place, model := network()).path == f"{place}/run-1"
        assert_equal(values(model), values(old))


@pytest.mark.parametrize("name", ["checkpoint", "run-1.index", "run-1.data-00000-of-00001"])
def test_damage_is_reported(tmp_path, caplog, name):
    save(tmp_path, model=chain("a"))
    (tmp_path / name).write_bytes((tmp_path / name).read_bytes()[::-1])
    with pytest.raises(errors.CheckpointCorruptError, match="nothing was restored"):
        restore(tmp_path, chain("a"))
    (tmp_path / name).unlink()
    if name == "checkpoint":
        assert restore(tmp_path, chain("a")) is None and "are ignored" in caplog.text
    else:
        with pytest.raises(errors.CheckpointCorruptError, match="files are missing"):
            restore(tmp_path, chain("a"))
