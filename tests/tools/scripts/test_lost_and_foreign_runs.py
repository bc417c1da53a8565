"""A restart never starts over, drops state or returns another run's result in silence."""

import errno
import json
import pathlib
import shutil
import socket

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.tools.scripts.resumable_programs import Interruption, X, Y, check, fitted, network, run
from tfdist_ext import errors
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.synchronous import staged_files
from tfdist_ext._src.tools.scripts import seeds
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
FULL = pytest.mark.full


def trial(callbacks, rows=slice(32), rate=0.05, seed=5, epochs=1):
    keras.utils.set_random_seed(seed)
    model = network()
    model.compile(keras.optimizers.SGD(rate), "mse")
    return fitted(callbacks, X[rows], Y[rows], model=model, batch_size=16, epochs=epochs)


def test_another_fold_trial_or_seed_does_not_get_the_finished_result(tmp_path):
    first = run(trial, tmp_path, uses_manager=True)
    for change, phrase in [
        ({"rows": slice(16, 48)}, "the data"),
        ({"rate": 0.001}, "learning_rate"),
        ({"seed": 6}, "the seeds of the initial weights"),
    ]:
        with pytest.raises(errors.CheckpointMismatchError, match=f"(?s){phrase}.*its own directory"):
            run(trial, tmp_path, uses_manager=True, **change)
    np.testing.assert_equal(run(trial, tmp_path, uses_manager=True), first)
    assert Interruption.num_steps == 0


@FULL
def test_a_later_call_of_a_script_does_not_get_the_result_of_other_data(tmp_path):
    def program(callbacks, rows):
        model = network()
        return [fitted(callbacks, X[part], Y[part], model=model, epochs=1) for part in (slice(16), rows)]

    run(program, tmp_path, rows=slice(16, 32))
    with pytest.raises(errors.CheckpointMismatchError, match=r"(?s)the data.*--checkpoints"):
        run(program, tmp_path, rows=slice(32, 48))


def from_file(path):
    def rows():
        table = np.loadtxt(path, dtype="float32")
        while True:
            yield table[:, :3], table[:, 3:]

    return rows


def as_dataset(generator):
    specs = tf.TensorSpec([None, 3]), tf.TensorSpec([None, 1])
    return tf.data.Dataset.from_generator(generator, output_signature=specs)


def as_py_dataset(path):
    class Folder(keras.utils.PyDataset):
        def __len__(self):
            return 1

        def __getitem__(self, index):
            return next(from_file(f"{folder}/{index}.txt")())

    folder = str(path.parent)
    return Folder()


def from_array(path):
    table = np.loadtxt(path, dtype="float32")
    return as_dataset(lambda: iter([(table[:, :3], table[:, 3:])]))


def by_name(path):
    def load(name):
        x, y = tf.numpy_function(lambda name: next(from_file(name.decode())()), [name], [tf.float32] * 2)
        return tf.ensure_shape(x, [None, 3]), tf.ensure_shape(y, [None, 1])

    return tf.data.Dataset.from_tensor_slices([str(path)]).map(load)


@pytest.mark.parametrize(
    "create",
    [
        lambda path: as_dataset(from_file(path)),
        *(pytest.param(one, marks=FULL) for one in (as_py_dataset, from_array, by_name)),
        pytest.param(lambda path: from_file(path)(), marks=FULL),
    ],
)
def test_new_data_behind_python_code_gets_its_own_model(tmp_path, create):
    def program(callbacks):
        return fitted(callbacks, create(path), epochs=1, steps_per_epoch=1)

    (tmp_path / "data").mkdir()
    path = tmp_path / "data/0.txt"
    for slope, num_steps in ((2, 1), (2, 0), (-3, 1)):
        np.savetxt(path, np.hstack([X, slope * Y]))
        found = run(program, tmp_path / "run")
        assert Interruption.num_steps == num_steps
    np.testing.assert_equal(found, run(program))


def annealed(callbacks):
    weight = tf.Variable(1.0, trainable=False)
    model = network()
    model.compile("sgd", lambda y, predicted: weight * keras.losses.mean_squared_error(y, predicted))
    anneal = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: weight.assign(0.5 * weight))
    return fitted(callbacks, X, Y, model=model, batch_size=24, more=[anneal]), weight.numpy()


def learned(callbacks, has_own_optimizer=False):
    factor, other = keras.Variable(1.0), keras.optimizers.Adam(0.1)
    target = keras.layers.Dense(1)
    target.build((None, 3))

    class Scaled(keras.Sequential):
        def train_step(self, data):
            variables = [*self.trainable_variables, factor]
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(factor * self(data[0]) + target(data[0]) - data[1]))
            gradients = tape.gradient(loss, variables)
            if has_own_optimizer:
                other.apply([gradients.pop()], [variables.pop()])
            self.optimizer.apply(gradients, variables)
            target.kernel.assign(0.9 * target.kernel + 0.1 * variables[0])
            return {"loss": loss}

    model = Scaled([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile("adam")
    return fitted(callbacks, X, Y, model=model, batch_size=24), factor.numpy()


@pytest.mark.parametrize(
    ("program", "options"),
    [
        pytest.param(annealed, {}, marks=FULL),
        pytest.param(annealed, {"uses_manager": True}, marks=FULL),
        pytest.param(learned, {}, marks=FULL),
        pytest.param(learned, {"has_own_optimizer": True}, marks=FULL),
    ],
)
def test_variables_that_only_the_code_of_the_step_reaches_are_resumed(tmp_path, caplog, program, options):
    check(program, tmp_path, [4], **options)
    assert "cannot hold" not in caplog.text and "starts over" not in caplog.text


@FULL
def test_such_a_variable_is_a_setting_if_training_leaves_it_alone(tmp_path):
    def program(callbacks, value, epochs):
        weight, model = tf.Variable(value), network()
        model.compile("sgd", lambda y, predicted: weight * keras.losses.mean_squared_error(y, predicted))
        fitted(callbacks, X, Y, model=model, epochs=epochs)
        return weight.numpy()

    run(program, tmp_path, uses_manager=True, value=1.0, epochs=1)
    assert run(program, tmp_path, uses_manager=True, value=2.0, epochs=2)["result"] == 2.0


@pytest.mark.parametrize("incremental", [False, True])
def test_the_newest_finite_checkpoint_outlasts_a_diverged_run(tmp_path, caplog, incremental):
    table = tf.Variable(tf.zeros([4096, 16]))
    state = TrainingState(table=table, allow_missing=["input"])
    manager = TrainingCheckpointManager(
        state, tmp_path, save=EverySteps(1), keep=LatestN(1), incremental=incremental
    )
    for step in range(1, 7):
        table[step].assign(tf.fill([16], np.nan if step == 3 else 1.0))
        manager.save(step, wait=True)
    assert manager.steps() == ([1, 2, 3, 4, 5, 6] if incremental else [2, 6])
    assert "step 3 has NaN" in caplog.text and "checkpoint-0000000002" in caplog.text.splitlines()[-1]
    manager.restore_or_initialize(2)
    assert np.isfinite(table).all()
    manager.save(3, wait=True)
    assert not manager.directory.newest_first()[0].has_diverged


def test_a_directory_that_has_lost_its_checkpoints_seed_or_identity_is_an_error(tmp_path):
    seed = seeds.agree(None, 7, is_given=False, directory=str(tmp_path))
    run(trial, tmp_path)
    stored = tmp_path / "seed.json"
    stored.write_text(stored.read_text().replace(str(seed), str(seed + 1)))
    with pytest.raises(errors.CheckpointCorruptError, match="is damaged"):
        seeds.agree(None, 8, is_given=False, directory=str(tmp_path))
    stored.unlink()
    with pytest.raises(errors.CheckpointCorruptError, match="is missing"):
        seeds.agree(None, 8, is_given=False, directory=str(tmp_path))
    assert seeds.agree(None, seed, is_given=True, directory=str(tmp_path)) == seed
    identity = tmp_path / "model-1/model.json"
    intact = identity.read_text()
    identity.write_text(json.dumps(json.loads(intact) | {"epochs": 3}))
    with pytest.raises(errors.CheckpointCorruptError, match="checksum"):
        run(trial, tmp_path)
    identity.write_text(intact)
    for record in open_directory(tmp_path / "model-1").records():
        shutil.rmtree(record.path)
    for _ in range(2):
        with pytest.raises(errors.CheckpointCorruptError, match="has no checkpoint now"):
            run(trial, tmp_path)


@FULL
def test_a_log_with_a_line_break_in_a_column_name_is_continued(tmp_path):
    def program(callbacks, path):
        adding = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: logs.update({"a\nb": epoch}))
        fitted(callbacks, X, Y, batch_size=24, more=[adding, keras.callbacks.CSVLogger(path)])
        return pathlib.Path(path).read_text()

    check(program, tmp_path / "run", [4], path=str(tmp_path / "log.csv"))


def test_a_full_disk_is_reported_with_the_host_and_the_file(tmp_path):
    with pytest.raises(OSError, match=f"host {socket.gethostname()} is full.*best.keras") as caught:
        with staged_files.staged(f"{tmp_path}/best.keras"):
            raise OSError(errno.ENOSPC, "No space left on device")
    assert caught.value.errno == errno.ENOSPC and not list(tmp_path.iterdir())


@FULL
def test_an_orbax_callback_saves_the_repeated_epochs_again(tmp_path):
    pytest.importorskip("orbax.checkpoint")

    def program(callbacks, folder):
        saver = keras.callbacks.OrbaxCheckpoint(str(tmp_path / folder), save_on_background=False)
        return fitted(callbacks, X, Y, batch_size=24, epochs=4, more=[saver])

    run(program, tmp_path / "run", 5, every_steps=3, folder="resumed")
    np.testing.assert_equal(run(program, tmp_path / "run", folder="resumed"), run(program, folder="plain"))


@FULL
@pytest.mark.parametrize("last_steps", [[9], [7], [3, 8]])
@pytest.mark.parametrize("has_generator", [False, True])
def test_a_shuffled_data_loader_continues_its_order(tmp_path, last_steps, has_generator):
    torch = pytest.importorskip("torch")

    def program(callbacks):
        torch.manual_seed(1)
        examples = torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(Y))
        generator = torch.Generator().manual_seed(2) if has_generator else None
        return fitted(callbacks, torch.utils.data.DataLoader(examples, 8, shuffle=True, generator=generator))

    check(program, tmp_path, last_steps)
