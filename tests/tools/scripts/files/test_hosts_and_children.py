"""Each disk is changed once, whichever hosts share it and whichever processes the script starts."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.support.tiers import short
from tests.tools.scripts import jobs
from tests.tools.scripts.files import folders

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

PREPARATION = """
shared = Path(__file__).with_name("shared")
folder = keras.utils.get_file("data.tar", (shared / "data.tar").as_uri(), extract=True, cache_dir=".")
os.remove(f"{folder}/unlabeled")
shutil.move(folder, "downloaded"), shutil.rmtree("datasets")
if not os.path.exists("unpacked"):
    os.mkdir("unpacked")
    subprocess.run(["tar", "xf", shared / "data.tar", "-C", "unpacked"], check=True)
os.system("echo own >> log"), os.system(f"echo shared >> {shared}/log")
shutil.move(shared / "inbox", "inbox")
Path(shared / "count").write_text(count := read(shared / "count") + "1")
fit(on_epoch_end=lambda *_: (append("log", "epoch"), append(shared / "log", "epoch")))
Path("draft").write_text("result")
shutil.move("draft", shared / "result")
tables = tf.data.TextLineDataset(["downloaded/table", "unpacked/table", "inbox"])
seen = [count, read("log"), read(shared / "log"), str(list(tables.as_numpy_iterator()))]
"""


def prepare(folder):
    for name in ("source/table", "source/unlabeled", "shared/inbox", "shared/count"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    shutil.make_archive(folder / "shared/data", "tar", folder / "source")
    return folder


@pytest.mark.full
@pytest.mark.parametrize("separation", ["directories", "mounts"])
def test_hosts_with_their_own_disks_and_a_shared_one(separation, tmp_path, monkeypatch):
    plain = folders.Run(prepare(tmp_path / "plain"), "plain", PREPARATION)
    folder = prepare(tmp_path / "cluster")
    (folder / "script.py").write_text(plain.source)
    for name in ("a", "b", "work"):
        (folder / name).mkdir()
    prefix = ["sh", "-c", 'cd "$0" && exec "$@"']
    if separation == "mounts":
        if subprocess.run(["unshare", "-Urm", "true"], capture_output=True).returncode:
            pytest.skip("Mount namespaces are unavailable.")
        monkeypatch.delenv("PRELOADED_PYTHON")
        prefix = ["unshare", "-Urm", "sh", "-c", 'mount --bind "$0" work && cd work && exec "$@"']
    codes, logs = jobs.train_as_tasks(
        folder, 3, folder / "script.py", prefixes=[[*prefix, one] for one in "abb"]
    )
    assert codes == [0] * 3, logs
    for name, expected in {"a": "work", "b": "work", "shared": "shared"}.items():
        folders.assert_same_files(folder / name, tmp_path / "plain" / expected)
    assert [json.loads((folder / f"seen-{rank}.json").read_text()) for rank in range(3)] == plain.seen * 3


CHILDREN = """
    import multiprocessing, os, pathlib, sys
    def double(name):
        pathlib.Path(name).write_text(2 * (text := pathlib.Path(name).read_text()))
        if name == "b" and "gfile" in sys.argv:
            import tensorflow as tf
            with tf.io.gfile.GFile("log", "a") as file:
                file.write("once")
        return text
    if __name__ == "__main__":
        import tensorflow as tf
        with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool:
            assert pool.map(double, "abc", 1) == list("abc")
            tf.Variable(0.0)
            pool.map(os.remove, "c")
        tf.Variable(0.0)
    """


@pytest.mark.parametrize("arguments", short(["spawn"], ["spawn", "forkserver gfile"]))
def test_spawned_processes_change_files_once(arguments, tmp_path):
    for name in "abc":
        (tmp_path / name).write_text(name)
    jobs.succeeded(jobs.train(tmp_path, jobs.write(tmp_path, CHILDREN), *arguments.split()))
    found = {
        name: (tmp_path / name).read_text() for name in ("a", "b", "c", "log") if (tmp_path / name).exists()
    }
    assert found == {"a": "aa", "b": "bb", **({"log": "once"} if "gfile" in arguments else {})}


def test_the_next_job_removes_what_a_killed_worker_left(tmp_path):
    code = """if True:
        import os, sys
        from tfdist_ext._src.tools.scripts.files.scratch import Scratch
        scratch = Scratch()
        scratch.link(scratch.directory("private"), sys.argv[1])
        print(os.path.basename(scratch.root), flush=True)
        sys.stdin.read()
        """
    variables = {**os.environ, "TMPDIR": str(tmp_path), "PRELOADED_PYTHON": ""}

    def start(name):
        command = [sys.executable, "-c", code, tmp_path / name]
        process = subprocess.Popen(command, stdin=-1, stdout=-1, text=True, env=variables)
        return process, {name, process.stdout.readline().strip()}

    (killed, of_killed), (alive, of_alive) = start("killed"), start("alive")
    with killed, alive:
        assert set(os.listdir(tmp_path)) == of_killed | of_alive
        killed.kill()
        killed.wait()
        later, of_later = start("later")
        with later:
            assert set(os.listdir(tmp_path)) == of_alive | of_later
