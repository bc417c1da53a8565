"""What is on disk, and who may read alone, after all workers have called the same thing?"""

import json
import os
import types

import h5py
import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical, linear_model, make_strategy, pairs
from tfdist_ext._src.base import compat
from tfdist_ext._src.synchronous import process_groups

pytestmark = pytest.mark.processes


def save_from_every_worker(directory, times):
    strategy = make_strategy()
    keras.utils.set_random_seed(5)
    with strategy.scope():
        # Large enough that writing takes a while.
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(200_000), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    model.fit(oracle.batched(oracle.regression_data(rows=4), 4), verbose=0)
    for _ in range(times):
        strategy.process_group.barrier("all save now")
        model.save(os.path.join(directory, "model.keras"))
        model.save_weights(os.path.join(directory, "model.weights.h5"))
    strategy.process_group.barrier("all have saved")
    loaded = keras.models.load_model(os.path.join(directory, "model.keras"))
    weights = loaded.get_weights()
    loaded.load_weights(os.path.join(directory, "model.weights.h5"))
    return [model.get_weights(), weights, loaded.get_weights()]


def test_all_workers_save_to_one_path(worker_pool, tmp_path):
    results = worker_pool.run(save_from_every_worker, num_workers=3, directory=str(tmp_path), times=5)
    assert_identical(results)
    kept, saved, saved_weights = results[0]
    assert_identical([kept, saved, saved_weights])
    assert sorted(os.listdir(tmp_path)) == ["model.keras", "model.weights.h5"]


def checkpoint_from_every_worker(directory):
    model = linear_model(make_strategy(), lambda: keras.optimizers.SGD(0.25))
    best = keras.callbacks.ModelCheckpoint(os.path.join(directory, "best.keras"), "loss", save_best_only=True)
    every = keras.callbacks.ModelCheckpoint(
        os.path.join(directory, "{epoch}.weights.h5"), save_weights_only=True
    )
    model.fit(pairs([4, 4], 2), epochs=3, callbacks=[best, every], verbose=0)
    return model.get_weights()[0].item()


@pytest.mark.full
def test_model_checkpoint_of_all_workers_leaves_valid_files(worker_pool, tmp_path):
    # w = 2, 3, 3.5: each step goes half of the way to 4.
    assert worker_pool.run(checkpoint_from_every_worker, directory=str(tmp_path)) == [3.5, 3.5]
    names = ["1.weights.h5", "2.weights.h5", "3.weights.h5", "best.keras"]
    assert sorted(os.listdir(tmp_path)) == names
    model = keras.models.load_model(tmp_path / "best.keras")
    assert model.get_weights()[0].item() == 3.5
    for epoch, w in [(1, 2.0), (2, 3.0), (3, 3.5)]:
        model.load_weights(tmp_path / f"{epoch}.weights.h5")
        assert model.get_weights()[0].item() == w


def chief_reads_alone(directory):
    strategy = make_strategy()
    model = linear_model(strategy, metrics=["mae"])
    model.fit(pairs([1, 3, 5], 2), verbose=0)
    if strategy.process_group.rank > 0:
        return None
    path = os.path.join(directory, "chief.keras")
    model.save(path)
    return {
        "loss": float(model.metrics[0].result()),
        "results": {name: float(value) for name, value in model.get_metrics_result().items()},
        "iterations": int(model.optimizer.iterations),
        "saved": keras.models.load_model(path).get_weights()[0].item(),
    }


@pytest.mark.full
def test_the_chief_alone_reads_metrics_and_saves(worker_pool, tmp_path):
    # Stock blocks for ever. Batches [1, 3] and [5]: w = 4, then 4 + 2 * (5 - 4) = 6. Squared errors 1, 9, 1.
    results = worker_pool.run(chief_reads_alone, directory=str(tmp_path), timeout_seconds=30)
    assert results[1] is None
    assert results[0] == {
        "loss": float(np.float32(11 / 3)),
        "results": {"loss": float(np.float32(11 / 3)), "mae": float(np.float32(5 / 3))},
        "iterations": 2,
        "saved": 6.0,
    }


def save_in_every_format(directory, scheme="", distributed=True, ranks=(0, 1)):
    strategy = make_strategy(distributed)
    rank = strategy.extended.worker_index if distributed else 0
    for _ in range(rank):
        keras.layers.Dense(1)  # Generated names, and therefore the exported bytes, differ between workers.
    model, url = linear_model(strategy, lambda: keras.optimizers.SGD(0.25)), scheme + directory
    callbacks = [keras.callbacks.ModelCheckpoint(url + "/epochs/{epoch}.keras")] if rank in ranks else []
    model.fit(pairs([4, 4], 2), verbose=0, callbacks=callbacks)
    if rank in ranks:
        model.save(f"{url}/model.keras")
        model.save(f"{url}/legacy.h5")
        keras.saving.save_model(model, f"{url}/unzipped", zipped=False)
        keras.saving.save_weights(model, f"{url}/model.weights.h5")
        model.save_weights(f"{url}/sharded.weights.h5", max_shard_size=1e-8)
        model.export(f"{url}/served", verbose=False)
        model.export(url, verbose=False)  # An existing directory keeps its other files.


@pytest.mark.full
@pytest.mark.parametrize(("scheme", "ranks"), [("file://", (0, 1)), ("", (0,)), ("", (0, 1))])
def test_workers_leave_the_files_of_one_device(worker_pool, tmp_path, scheme, ranks):
    shared, single = tmp_path / "shared", tmp_path / "single"
    worker_pool.run(save_in_every_format, directory=str(shared), scheme=scheme, ranks=ranks)
    save_in_every_format(str(single), distributed=False)
    actual, expected = (
        sorted(path.relative_to(root) for path in root.rglob("*")) for root in (shared, single)
    )
    assert actual == expected
    for name in ("model.keras", "legacy.h5", "unzipped", "epochs/1.keras"):
        assert keras.saving.load_model(shared / name, compile=False).get_weights()[0].item() == 2.0
    for name in ("model.weights.h5", "sharded.weights.json"):
        model = linear_model(None)
        model.load_weights(shared / name)
        assert model.get_weights()[0].item() == 2.0
    for path in (shared, shared / "served"):
        served = tf.saved_model.load(path)
        assert served.serve(tf.ones((1, 1))).numpy().item() == 2.0


def save_with_other_savers(directory):
    """Imitates KerasHub's `save_lora_weights` and `save_to_preset`; returns what a reader sees during each save."""
    strategy = make_strategy()
    group, adapter, preset = strategy.process_group, f"{directory}/adapter.lora.h5", f"{directory}/preset"
    store = compat.keras_saving.H5IOStore(adapter, mode="w")
    store.make("lora")["rank"] = 2
    group.barrier("both files are open")
    seen = [os.path.exists(adapter)]
    group.barrier("both have looked")
    store.close()

    class Backbone(keras.Layer):
        __module__ = "keras_hub.src.models.backbone"

        def save_to_preset(self, preset_dir):
            os.makedirs(preset_dir, exist_ok=True)
            with open(os.path.join(preset_dir, "config.json"), "w") as file:
                seen.append(os.path.exists(preset))
                group.barrier("both files are open")
                json.dump({"name": "x" * (9 - 8 * group.rank)}, file)

    linear_model(strategy)
    Backbone().save_to_preset(preset)
    return seen


def test_savers_that_open_their_own_files_are_staged(worker_pool, tmp_path):
    assert worker_pool.run(save_with_other_savers, directory=str(tmp_path)) == [[False, False]] * 2
    assert sorted(os.listdir(tmp_path)) == ["adapter.lora.h5", "preset"]
    with h5py.File(tmp_path / "adapter.lora.h5") as file:
        assert file["lora/vars/rank"][()] == 2
    assert json.loads((tmp_path / "preset/config.json").read_text())["name"] in ("x", "x" * 9)


def load_export_in_scope(directory):
    strategy = make_strategy()
    with strategy.scope():
        model = linear_model(strategy)
        model.set_weights([np.full((1, 1), 3.0)])
        model.export(directory, verbose=False)
        strategy.process_group.barrier("exported")
        return tf.saved_model.load(directory).variables[0].numpy().item()


def test_an_export_can_be_loaded_in_the_scope(worker_pool, tmp_path):
    assert worker_pool.run(load_export_in_scope, directory=str(tmp_path)) == [3.0, 3.0]


def resume_from_backup(directory, is_shared, new_model):
    strategy = make_strategy()
    directory = os.path.join(directory, "backup" if is_shared else str(strategy.extended.worker_index))

    class Interrupt(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if int(self.model.optimizer.iterations) == 2:
                raise InterruptedError

    class ExplicitBackup(keras.callbacks.BackupAndRestore):
        def on_epoch_end(self, epoch, logs=None):
            keras.callbacks.BackupAndRestore.on_epoch_end(self, epoch, logs)
            assert is_shared or os.path.exists(directory) == strategy.is_leader

    def fit(*callbacks):
        backup = ExplicitBackup(directory, double_checkpoint=True)
        return model.fit(pairs([4, 4], 2), epochs=3, verbose=0, callbacks=[backup, *callbacks]).epoch

    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.25))
    with pytest.raises(InterruptedError):
        fit(Interrupt())
    if new_model:
        model = linear_model(strategy, lambda: keras.optimizers.SGD(0.25))
    return fit(), model.get_weights()[0].item(), int(model.optimizer.iterations)


@pytest.mark.full
@pytest.mark.parametrize(("is_shared", "new_model"), [(True, True), (False, False)])
def test_backup_and_restore_resumes_all_workers(worker_pool, tmp_path, is_shared, new_model):
    results = worker_pool.run(
        resume_from_backup, directory=str(tmp_path), is_shared=is_shared, new_model=new_model
    )
    assert results == [([1, 2], 3.5, 3)] * 2
    assert not os.listdir(tmp_path)


def back_up_in_a_custom_loop(directory, is_shared):
    strategy = make_strategy()
    directory = os.path.join(directory, "backup" if is_shared else str(strategy.extended.worker_index))

    def begin():
        model = linear_model(strategy, lambda: keras.optimizers.SGD(0.25))
        callbacks = keras.callbacks.CallbackList([keras.callbacks.BackupAndRestore(directory)], model=model)
        callbacks.on_train_begin()
        return model, callbacks

    def exists():
        strategy.process_group.barrier("written")
        found = os.path.exists(directory)
        strategy.process_group.barrier("seen")
        return found

    model, callbacks = begin()
    callbacks.on_epoch_begin(0)
    model.train_on_batch(np.ones((2, 1)), np.full((2, 1), 4.0))
    callbacks.on_epoch_end(0, {})
    seen = {"saved": exists()}
    model, callbacks = begin()
    seen["restored"] = model.get_weights()[0].item()
    if not strategy.is_leader:
        callbacks.on_train_end()
    seen["kept"] = exists()
    if strategy.is_leader:
        callbacks.on_train_end()
    return {**seen, "deleted": not exists()}


@pytest.mark.full
def test_only_the_chief_writes_and_deletes_the_backup_of_a_custom_loop(worker_pool, tmp_path):
    expected = {"saved": True, "restored": 2.0, "kept": True, "deleted": True}
    assert (
        worker_pool.run(back_up_in_a_custom_loop, directory=str(tmp_path), is_shared=True) == [expected] * 2
    )
    chief, other = worker_pool.run(back_up_in_a_custom_loop, directory=str(tmp_path), is_shared=False)
    assert chief == expected and not other["saved"]


def test_a_worker_that_is_catching_up_saves_only_new_files_of_plain_models(monkeypatch, tmp_path):
    plain = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    with oracle.mirrored(1).scope():
        distributed = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    monkeypatch.setattr(process_groups, "has_joined_a_group", lambda: True)
    monkeypatch.setattr(process_groups, "elastic_jobs", [types.SimpleNamespace(is_skipping=True)])
    (tmp_path / "existing.keras").write_bytes(b"of the leader")
    plain.save(tmp_path / "existing.keras")
    plain.save(tmp_path / "new.keras")
    distributed.save(tmp_path / "stale.keras")
    assert sorted(os.listdir(tmp_path)) == ["existing.keras", "new.keras"]
    assert (tmp_path / "existing.keras").read_bytes() == b"of the leader"
    np.testing.assert_equal(
        keras.models.load_model(tmp_path / "new.keras").get_weights(), plain.get_weights()
    )


def export_separately(directory):
    strategy = make_strategy()
    with strategy.scope():
        keras.utils.set_random_seed(1)
        layers = [keras.layers.Dense(2, bias_initializer="random_normal") for _ in range(5)]
        model = keras.Sequential([keras.Input((2,)), *layers])
    path = f"{directory}/{strategy.process_group.rank}"
    model.export(path, verbose=False)
    reader = tf.train.load_checkpoint(f"{path}/variables/variables")
    names = [name for name in reader.get_variable_to_shape_map() if name.endswith("VARIABLE_VALUE")]
    return {name: reader.get_tensor(name).tolist() for name in names}


@pytest.mark.full
def test_workers_export_their_variables_under_the_same_keys(worker_pool, tmp_path):
    """A worker that loads an export while another replaces it can get the graph of one and the values of the other."""
    first, second = worker_pool.run(export_separately, directory=str(tmp_path))
    assert len(first) >= 10 and first == second
