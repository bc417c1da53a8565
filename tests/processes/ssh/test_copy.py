"""`--copy`: what is sent, and what an update may change on a host."""

import os
import shutil
import subprocess

import pytest

from tfdist_ext.launch.ssh import copies, snapshot
from tfdist_ext.launch.ssh.snapshot import Snapshot

pytestmark = [pytest.mark.quick, pytest.mark.skipif(not shutil.which("git"), reason="needs git")]


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def read(root):
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


def send(taken):
    """Returns the copy, the files that were sent, and the notes."""
    update = copies.Update("key", taken.entries)
    for name in update.missing:
        update.write(name, b"".join(taken.chunks(name)), True, True)
    return update.root, update.missing, update.finish()


@pytest.mark.parametrize("repository", [None, ".", "..", "sub"])
def test_ignored_files_and_environments_are_not_sent(project, repository):
    sent = {".gitignore": "data/\n*.env\n", "a b.py": "1", "sub/.gitignore": "big", "sub/m.py": "2"}
    others = ["data/x", "out/a.env", "sub/big", "venv/pyvenv.cfg", "__pycache__/a.pyc", "logs/worker-0.log"]
    write(project, sent | dict.fromkeys(others, ""))
    os.mkfifo(project / "pipe")
    if repository:
        subprocess.run(["git", "init", "-q", project / repository], check=True)
    copy, _, _ = send(Snapshot.of(project, [project / "logs"]))
    assert read(copy) == sent
    assert (copy / "out").is_dir() and not (copy / "data").exists()
    assert copy.stat().st_mode & 0o077 == 0


def test_a_directory_that_its_repository_ignores_is_still_sent(project):
    write(project.parent, {".gitignore": "*", "project/train.py": "1"})
    subprocess.run(["git", "init", "-q", project.parent], check=True)
    assert list(Snapshot.of(project).entries) == ["train.py"]


def test_without_git_ignored_files_are_not_sent_by_accident(project, monkeypatch):
    write(project, {"sub/.gitignore": "secret", "sub/secret": ""})
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ValueError, match="Install git"):
        Snapshot.of(project)


def test_only_changes_are_sent_and_results_stay(project):
    write(project, {"train.py": "1", "same.py": "", "old/m.py": "", "run.sh": "", "file": ""})
    copy, sent, _ = send(Snapshot.of(project))
    assert len(sent) == 5
    write(copy, {"model.keras": "result", "old/__pycache__/m.pyc": ""})
    shutil.rmtree(project / "old")
    (project / "file").unlink()
    (project / "run.sh").chmod(0o755)
    write(project, {"train.py": "2", "file/inner": ""})
    assert send(Snapshot.of(project))[1:] == (["file/inner", "train.py"], [])
    assert read(copy) == read(project) | {"model.keras": "result"}
    assert os.access(copy / "run.sh", os.X_OK)


def test_no_file_that_was_written_on_the_host_is_lost(project):
    write(project, dict.fromkeys(["kept", "both", "deleted", "folder/a"], "sent"))
    copy, _, _ = send(Snapshot.of(project))
    write(copy, dict.fromkeys(["kept", "both", "deleted", "new", "folder/b"], "host"))
    write(project, {"both": "launcher", "new": "launcher"})
    (project / "deleted").unlink()
    shutil.rmtree(project / "folder")
    _, _, (kept, moved) = send(Snapshot.of(project))
    assert read(copy) == {"kept": "host", "both": "launcher", "new": "launcher"}
    assert kept == "kept its own version of kept"
    backup = read(copy / moved.rpartition(" to ")[2])
    assert backup == {**dict.fromkeys(["both", "deleted", "new", "folder/b"], "host"), "folder/a": "sent"}


def test_links_stay_links_and_nothing_is_written_through_one(project, tmp_path):
    write(tmp_path, {"outside/a": "theirs", "outside/b": "", "project/data/a": "ours", "project/data/b": ""})
    (project / "inner").symlink_to(project / "data/a")
    (project / "outer").symlink_to("../outside")
    copy, _, _ = send(Snapshot.of(project))
    assert [os.readlink(copy / name) for name in ("inner", "outer")] == ["data/a", str(tmp_path / "outside")]
    shutil.rmtree(copy / "data")
    (copy / "data").symlink_to(tmp_path / "outside")
    (project / "data/b").unlink()
    send(Snapshot.of(project))
    assert read(tmp_path / "outside") == {"a": "theirs", "b": ""}
    assert (copy / "inner").read_text() == "ours"


def test_a_log_may_grow_during_the_copy_but_an_edit_is_an_error(project):
    write(project, {"nohup.out": "a", "train.py": "1"})
    taken = Snapshot.of(project)
    write(project, {"nohup.out": "ab"})
    copy, _, _ = send(taken)
    assert read(copy)["nohup.out"] == "a"
    shutil.rmtree(copy)
    write(project, {"train.py": "2"})
    with pytest.raises(OSError, match=r"train\.py has changed"):
        send(taken)


def test_a_large_directory_is_refused(project, monkeypatch):
    write(project, {"data/x": "", "train.py": ""})
    os.truncate(project / "data/x", snapshot.MAX_BYTES + 2**20)
    with pytest.raises(ValueError, match=r"at most 512 MiB .* data \(513 MiB\)"):
        Snapshot.of(project)
    os.truncate(project / "data/x", 0)
    monkeypatch.setattr(snapshot, "MAX_FILES", 2)
    with pytest.raises(ValueError, match=r"data \(2 files\)"):
        Snapshot.of(project)
