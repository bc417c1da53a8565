"""A restarted script finds the files of its callbacks as the uninterrupted one does, and no other file changes."""

import glob
import os
import shutil

import keras
import numpy as np
import pytest

from tests.tools.scripts import resumable_programs as programs
from tests.tools.scripts.resumable_programs import X, Y, fitted, run
from tfdist_ext import errors
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.checkpoint.format.saved_state import SavedFile
from tfdist_ext._src.checkpoint.state import written_files
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.tools.scripts import model_checkpoints

pytestmark = pytest.mark.processes


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(written_files, "_restored", {})


def test_two_folds_reload_one_file(tmp_path):
    programs.check(programs.folds_with_one_file, tmp_path / "run", [8], folder=tmp_path, num_folds=2)


@pytest.mark.full
@pytest.mark.parametrize("uses_manager", [False, True])
def test_folds_reload_one_file(tmp_path, uses_manager, caplog):
    options = {"folder": tmp_path, "uses_manager": uses_manager}
    programs.check(programs.folds_with_one_file, tmp_path / "run", [4, 5, 4], **options)
    assert "cannot restore" not in caplog.text


def two_phases(callbacks, folder, pattern="best.keras"):
    model, results = programs.network(), []
    keeper = keras.callbacks.ModelCheckpoint(f"{folder}/{pattern}", "loss", save_best_only=True)
    for _ in range(2):
        results.append(fitted(callbacks, X, Y, model=model, epochs=2, batch_size=24, more=[keeper]))
        model = keras.saving.load_model(max(glob.glob(f"{folder}/*.keras"), key=os.path.getmtime))
    return results, model.get_weights()


@pytest.mark.full
@pytest.mark.parametrize("pattern", ["best.keras", "{epoch:02d}-{loss:.3f}.keras"])
def test_the_files_follow_a_script_to_another_folder(tmp_path, pattern):
    expected = run(two_phases, folder=tmp_path / "plain", pattern=pattern)
    assert run(two_phases, tmp_path / "run", 8, folder=tmp_path / "monday", pattern=pattern) is None
    before = {path: path.read_bytes() for path in (tmp_path / "monday").iterdir()}
    for _ in range(2):
        found = run(two_phases, tmp_path / "run", folder=tmp_path / "tuesday", pattern=pattern)
        np.testing.assert_equal(found, expected)
    assert programs.Interruption.num_steps == 0
    assert sorted(os.listdir(tmp_path / "tuesday")) == sorted(os.listdir(tmp_path / "plain"))
    assert {path: path.read_bytes() for path in (tmp_path / "monday").iterdir()} == before


@pytest.mark.full
def test_the_file_of_a_call_whose_final_state_has_expired_is_not_lost(tmp_path, monkeypatch):
    monkeypatch.setattr(model_checkpoints, "MIN_FINAL_STATES", 1)
    monkeypatch.setattr(model_checkpoints, "FINAL_STATES_BYTES", 0)

    def program(callbacks):
        model, keeper = programs.network(), keras.callbacks.ModelCheckpoint(tmp_path / "last.keras")
        for more in ([keeper], [keeper], [], []):
            fitted(callbacks, X, Y, model=model, epochs=1, batch_size=24, more=more)
        return keras.saving.load_model(tmp_path / "last.keras").get_weights()

    programs.check(program, tmp_path / "run", [8])


@pytest.mark.full
def test_older_files_beyond_the_limit_are_reported_and_damage_is_an_error(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(written_files, "OLDER_FILES_BYTES", 0)

    def program(callbacks):
        fitted(
            callbacks, X, Y, epochs=2, more=[keras.callbacks.ModelCheckpoint(tmp_path / "a/{epoch}.keras")]
        )

    for _ in range(2):
        run(program, tmp_path / "run")
    assert "cannot restore" not in caplog.text
    shutil.rmtree(tmp_path / "a")
    run(program, tmp_path / "run")
    assert os.listdir(tmp_path / "a") == ["2.keras"] and f"cannot restore {tmp_path}/a/1.keras" in caplog.text
    (copy,) = (tmp_path / "run").glob("model-1/checkpoint-*/file-*")
    copy.write_bytes(bytes(copy.stat().st_size))
    directory = CheckpointDirectory(tmp_path / "run/model-1")
    assert "is damaged" in directory.check(directory.records()[0], deep=True)
    run(program, tmp_path / "run")
    shutil.rmtree(tmp_path / "a")
    with pytest.raises(errors.CheckpointCorruptError, match=r"holds the version of .*2\.keras"):
        run(program, tmp_path / "run")
    assert os.listdir(tmp_path / "a") == []


@pytest.mark.full
def test_a_store_receives_each_file_once_and_a_huge_file_is_reported(tmp_path, monkeypatch, caplog):
    def program(callbacks):
        keeper = keras.callbacks.ModelCheckpoint(
            tmp_path / "best.keras", "loss", mode="max", save_best_only=True
        )
        keeper.monitor_op = lambda new, best: not (tmp_path / "best.keras").exists()
        fitted(callbacks, X, Y, epochs=3, batch_size=24, more=[keeper])
        return (tmp_path / "best.keras").exists() and (tmp_path / "best.keras").read_bytes()

    uploads, put_file, url = [], FsspecStore.put_file, f"memory://{tmp_path.name}"
    monkeypatch.setattr(FsspecStore, "put_file", lambda *given: uploads.append(given[1]) or put_file(*given))
    first = run(program, f"{url}/kept")
    assert sum("/file-" in name for name in uploads) == 1 and sum("manifest" in name for name in uploads) > 2
    (tmp_path / "best.keras").unlink()
    assert run(program, f"{url}/kept") == first and "cannot restore" not in caplog.text
    monkeypatch.setattr(written_files, "NEWEST_FILE_BYTES", 100)
    for _ in range(2):
        (tmp_path / "best.keras").unlink()
        run(program, f"{url}/huge")
    assert f"cannot restore {tmp_path}/best.keras" in caplog.text


@pytest.mark.full
def test_an_array_that_a_later_call_overwrote_is_reported(tmp_path, caplog):
    path = str(tmp_path / "best")

    def program(callbacks):
        for _ in range(2):
            keeper = keras.callbacks.LambdaCallback(
                on_epoch_end=lambda epoch, logs: np.save(path, logs["loss"])
            )
            fitted(callbacks, X, Y, epochs=1, more=[keeper])

    run(program, tmp_path / "run")
    assert "cannot restore" not in caplog.text
    run(program, tmp_path / "run")
    assert caplog.text.count(f"cannot restore {path}.npy") == 1


@pytest.mark.full
def test_a_loop_over_the_remaining_members_cannot_repeat_one_but_may_grow(tmp_path):
    def program(callbacks, remaining):
        members = []
        for _ in range(remaining):
            members.append(fitted(callbacks, X, Y, epochs=1))
        return members

    first = run(program, tmp_path, remaining=2)
    longer = run(program, tmp_path, remaining=3)
    assert programs.Interruption.num_steps == 2
    np.testing.assert_equal(longer["result"][:2], first["result"])
    with pytest.raises(errors.CheckpointMismatchError, match=r"loop bound `remaining` \(from 3 to 1\)"):
        run(program, tmp_path, remaining=1)


def test_a_checkpoint_cannot_name_other_files(tmp_path, monkeypatch, caplog):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    files = written_files.WrittenFiles([keras.callbacks.CSVLogger("log.csv")])
    files.watch(keras.Sequential())
    with open("own.keras", "wb") as own:
        own.write(b"content")
    files.note(os.path.abspath("own.keras"))
    (record,), contents = files.capture()
    files.close()
    shutil.copy("own.keras", tmp_path / next(iter(contents)))
    for path, anchor, fields in [
        (f"{tmp_path}/other.keras", "", []),
        ("other.keras", "./", ["../other.keras"]),
        ("train.py", "./", ["train.py"]),
        ("log.csv", "CSVLogger/0/filename", []),
    ]:
        saved = SavedFile(**record | {"path": path, "anchor": anchor, "fields": fields})
        files.put_back([saved], str(tmp_path), str, warns=True)
    assert os.listdir() == ["own.keras"] and len(os.listdir(tmp_path)) == 2
    assert caplog.text.count("cannot restore") == 4
