"""A worker may repeat exactly the file changes that the leader made."""

import os
import pathlib
import shutil

import pytest

from tfdist_ext.scripts import file_changes


@pytest.fixture
def changes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for module, name, *_ in [*file_changes._CALLS, (shutil, "move")]:
        monkeypatch.setattr(module, name, getattr(module, name))
    for name in ("supports_dir_fd", "supports_fd", "supports_follow_symlinks"):
        monkeypatch.setattr(os, name, set(getattr(os, name)))
    return file_changes.FileChanges(notices_writes=False)


def test_the_leaders_changes_can_be_repeated(changes):
    def prepare():
        os.makedirs("data/train")
        pathlib.Path("data/test").mkdir()
        os.rename("download", "data/file")
        shutil.rmtree("old")
        os.remove("corrupt.jpg")

    os.makedirs("old/part")
    for name in ("download", "corrupt.jpg", "old/part/file"):
        pathlib.Path(name).touch()
    changes.begin()
    prepare()
    changes.begin(changes.end())
    prepare()
    assert sorted(os.listdir("data")) == ["file", "test", "train"] and os.listdir() == ["data"]
    changes.end()
    with pytest.raises(FileExistsError):
        prepare()


@pytest.mark.parametrize("unpacks_again", [True, False])
def test_repeated_moves_leave_the_files_of_one_process(changes, unpacks_again):
    def prepare(unpacks):
        os.makedirs("all", exist_ok=True)
        for name in ("images/1.jpg", "texts/1.txt", "labels.csv") * unpacks:
            pathlib.Path("unpacked", name).parent.mkdir(parents=True, exist_ok=True)
            pathlib.Path("unpacked", name).touch()
        moves = {"images": "data", "texts": "all", "labels.csv": "all"}
        targets = [shutil.move(f"unpacked/{source}", target) for source, target in moves.items()]
        return targets, sorted(pathlib.Path().rglob("*"))

    changes.begin()
    expected = prepare(True)
    changes.begin(changes.end())
    assert prepare(unpacks_again) == expected
    assert expected[0] == ["data", "all/texts", "all/labels.csv"]


@pytest.mark.parametrize("moves", [[("data", "data")], [("data", "old"), ("new", "data")]])
def test_a_repeated_move_deletes_nothing_that_the_leader_left(changes, moves):
    for name in ("data", "new"):
        os.mkdir(name)
        pathlib.Path(name, f"{name}.txt").touch()
    changes.begin()
    for source, target in moves:
        shutil.move(source, target)
    changes.begin(changes.end())
    shutil.move(*moves[0])
    assert sorted(path.name for path in pathlib.Path().rglob("*.txt")) == ["data.txt", "new.txt"]


def test_all_workers_find_the_same_new_directory(changes):
    def new_run():
        for number in range(9):
            try:
                os.mkdir(f"run-{number}")
                return number
            except FileExistsError:
                continue

    os.mkdir("run-0")
    changes.begin()
    assert new_run() == 1
    changes.begin(changes.end())
    assert new_run() == 1


def test_a_lock_that_the_leader_released_still_locks(changes):
    changes.begin()
    os.mkdir("lock")
    os.rmdir("lock")
    changes.begin(changes.end())
    os.mkdir("lock")
    with pytest.raises(FileExistsError):
        os.mkdir("lock")


def test_a_turn_is_unchanged_only_if_that_is_known(changes, monkeypatch):
    changes.begin()
    assert changes.has_changes()
    written = [0]
    monkeypatch.setattr(file_changes, "_written_bytes", lambda: written[0])
    monkeypatch.setattr(changes, "_notices_writes", True)
    for change in (
        lambda: os.mkdir("new"),
        lambda: written.insert(0, 4096),
        lambda: changes._audit("open", ("file", "w", os.O_WRONLY)),
        lambda: changes._audit("os.system", ("unzip",)),
    ):
        changes.begin()
        changes._audit("open", ("file", "r", os.O_RDONLY))
        assert not changes.has_changes()
        change()
        assert changes.has_changes()
