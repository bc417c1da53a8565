"""Tasks that share a cache get complete downloads, before and without a strategy."""

import concurrent.futures
import contextlib
import http.server
import io
import json
import os
import pathlib
import signal
import subprocess
import sys
import tarfile
import threading
import time
import types

import pytest

from tests.support import preloaded
from tfdist_ext._src.cluster.host import downloads, file_locks

pytestmark = pytest.mark.processes
CONTENT = bytes(range(256)) * 1024
DEADLINE_SECONDS = 120
PROGRAM = """
import pathlib, sys
from keras.utils import get_file
import tfdist_ext
sys.addaudithook(lambda event, _: event == "fcntl.flock" and print("locking"))
folder = pathlib.Path(get_file("data", sys.argv[1], extract=True, cache_dir=sys.argv[2]))
file = folder / "inner" / "content"
print(file.stat().st_size, file.stat().st_ino, file.stat().st_mtime_ns)
"""


def archive():
    buffer, member = io.BytesIO(), tarfile.TarInfo("inner/content")
    member.size = len(CONTENT)
    with tarfile.open(fileobj=buffer, mode="w") as file:
        file.addfile(member, io.BytesIO(CONTENT))
    return buffer.getvalue()


@pytest.fixture
def server():
    """Serves the archive on loopback. A response pauses halfway until `resume` is set."""
    state = types.SimpleNamespace(num_requests=0, paused=threading.Event(), resume=threading.Event())

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            state.num_requests += 1
            body = archive()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body[: len(body) // 2])
            state.paused.set()
            state.resume.wait(DEADLINE_SECONDS)
            with contextlib.suppress(OSError):
                self.wfile.write(body[len(body) // 2 :])

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, daemon=True).start()
        state.url = f"http://127.0.0.1:{running.server_port}/data.tar"
        yield state
        state.resume.set()
        running.shutdown()


@pytest.fixture
def start(preloaded_python, server, tmp_path):
    """Returns a function that starts a task which fetches the archive."""
    config = {"cluster": {"worker": ["127.0.0.1:1", "127.0.0.1:2"]}, "task": {"type": "worker", "index": 0}}
    variables = {**os.environ, "TF_CONFIG": json.dumps(config), "no_proxy": "*", "PYTHONUNBUFFERED": "1"}
    with contextlib.ExitStack() as stack:

        def started():
            command = [sys.executable, "-c", PROGRAM, server.url, str(tmp_path)]
            process = stack.enter_context(
                subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(process.kill)
            return process

        yield started


def result_of(process):
    output = process.stdout.read()
    assert process.wait(DEADLINE_SECONDS) == 0
    return list(map(int, output.split()[-3:]))


@pytest.mark.parametrize("is_killed", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_task_waits_for_the_download_of_another(server, start, tmp_path, is_killed):
    first = start()
    assert server.paused.wait(DEADLINE_SECONDS)
    second = start()
    assert "locking\n" in second.stdout
    if is_killed:
        os.kill(preloaded.pid_of(first.pid), signal.SIGKILL)
    server.resume.set()
    found = result_of(second)
    assert found[0] == len(CONTENT)
    if not is_killed:
        assert result_of(first) == found and server.num_requests == 1
    assert sorted(os.listdir(tmp_path / "datasets")) == [".data.extracted", "data", "data_archive"]


@pytest.mark.full
def test_files_that_the_script_changed_are_unpacked_again_without_truncating_them(server, start, tmp_path):
    server.resume.set()
    result_of(start())
    file = tmp_path / "datasets/data/inner/content"
    file.write_bytes(b"changed")
    (file.parent / "added").touch()
    with file.open("rb") as reader:
        result_of(start())
        assert reader.read() == b"changed"
    assert file.read_bytes() == CONTENT and (file.parent / "added").exists()


def test_preset_files_are_copied_by_one_caller_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setenv("KERAS_HOME", str(tmp_path))

    def copy(preset, path):
        """Like KerasHub, takes any existing file for complete."""
        if not (target := tmp_path / path).exists():
            with target.open("wb") as file:
                time.sleep(0.1)
                file.write(CONTENT)
        return str(target)

    presets = types.SimpleNamespace(tf_copy_gfile_to_cache=copy)
    downloads._wrap_keras_hub(presets)

    def size(path):
        return os.path.getsize(presets.tf_copy_gfile_to_cache("gs://bucket", path))

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        assert list(pool.map(size, ["weights"] * 3)) == [len(CONTENT)] * 3
    # What a killed process leaves behind.
    (tmp_path / "config").touch()
    pathlib.Path(downloads._hub_lock(str(tmp_path), "gs://bucket", "config")).write_text("copying")
    assert size("config") == len(CONTENT)


def test_a_lock_has_a_deadline_and_leaves_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr(file_locks, "TIMEOUT_SECONDS", 1.0)
    path = str(tmp_path / "lock")
    with file_locks.locked(path), pytest.raises(TimeoutError, match="has held"), file_locks.locked(path):
        pass
    assert not os.listdir(tmp_path)
