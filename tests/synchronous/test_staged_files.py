"""Staged files are published complete or not at all."""

import os
import pathlib
import uuid

import pytest
import tensorflow as tf

from tfdist_ext._src.synchronous import staged_files

pytestmark = pytest.mark.quick


def test_a_failed_save_keeps_the_previous_file(tmp_path):
    target = tmp_path / "model"
    target.write_text("old")
    with pytest.raises(OSError, match="full"), staged_files.staged(str(target)) as private:
        pathlib.Path(private).write_text("partial")
        raise OSError("disk full")
    assert os.listdir(tmp_path) == ["model"] and target.read_text() == "old"


def write_directory(path, content):
    os.makedirs(f"{path}/variables")
    pathlib.Path(path, "variables/data").write_text(content)


def test_the_last_of_two_overlapping_saves_wins(tmp_path):
    with staged_files.staged(f"{tmp_path}/model") as last, staged_files.staged(f"{tmp_path}/model") as first:
        write_directory(first, "first")
        write_directory(last, "last")
    assert [path.read_text() for path in tmp_path.rglob("*") if path.is_file()] == ["last"]


def test_the_lock_of_a_dead_process_expires(tmp_path, monkeypatch):
    monkeypatch.setattr(staged_files, "_STALE_LOCK_SECONDS", 0.02)
    (tmp_path / ".staged-lock").mkdir()
    with staged_files.staged(str(tmp_path)) as private:
        write_directory(private, "new")
    assert os.listdir(tmp_path) == ["variables"]


def test_a_directory_is_uploaded_to_a_url():
    url = f"ram://{uuid.uuid4().hex}/model"
    for content in ("old", "new"):
        with staged_files.staged(url + "/") as private:
            write_directory(private, content)
    assert tf.io.gfile.listdir(f"{url}/variables") == ["data"]
    with tf.io.gfile.GFile(f"{url}/variables/data") as file:
        assert file.read() == "new"
