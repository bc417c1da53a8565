"""`--copy`: what is sent, what a host keeps, and what comes back. The host's calls run in this process."""

import concurrent.futures
import json
import os
import pathlib
import shutil
import subprocess
import time

import pytest

from tfdist_ext._src.tools.launch.project import import_path, old_copies, records, snapshot, state
from tfdist_ext._src.tools.launch.project.progress import Progress
from tfdist_ext._src.tools.launch.project.snapshot import Snapshot
from tfdist_ext._src.tools.launch.ssh import host_files, transfer
from tfdist_ext._src.tools.launch.ssh.connection import HostError

pytestmark = [
    pytest.mark.processes,
    pytest.mark.quick,
    pytest.mark.skipif(not shutil.which("git"), reason="needs git"),
]

CHECKPOINT = "run/model-1/checkpoint-0000000005-ab/state"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr(host_files, "_BUSY_SECONDS", 0)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    write(tmp_path / "project", {"train.py": "1"})
    return tmp_path / "project"


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def read(root):
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


class Host:
    """Stands for a `Connection`."""

    def __init__(self):
        self.files = host_files.HostFiles(print)

    def call(self, kind, data=None, **arguments):
        arguments = json.loads(json.dumps(arguments)) | ({} if data is None else {"data": data})
        try:
            value = getattr(self.files, kind)(**arguments)
        except (OSError, ValueError) as error:
            raise HostError(str(error)) from None
        return value if isinstance(value, bytes) else json.loads(json.dumps(value))

    def ask(self, *call, **arguments):
        (reply := concurrent.futures.Future()).set_result(self.call(*call, **arguments))
        return reply


class Job(Host):
    """A job that is ready to start in `directory`."""

    def __init__(
        self, taken, checkpoints=None, *, name="project", command="train.py", is_given=False, **flags
    ):
        super().__init__()
        self.taken = taken if isinstance(taken, Snapshot) else Snapshot(taken, outputs=["run"], **flags)
        self.id = records.new_id()
        record = records.Record(
            id=self.id, started=time.time(), command=command, hosts=["one"], project=name, checkpoints=checkpoints,
            snapshot=self.taken.digest, is_detached=False,
        )  # fmt: skip
        self.call("open_job", record=vars(record), host="one")
        try:
            self.sent = transfer.send(self, self.taken, Progress(""))
            placed = self.call(
                "check_out", at_home=self.taken.results, origin=old_copies.key_of(self.taken.root),
                is_project_given=is_given, links=self.taken.links, shared_root=None,
            )  # fmt: skip
        except HostError:
            self.end(None)
            raise
        self.directory, self.notes = pathlib.Path(placed["directory"]), placed["notes"]

    def writes(self, files):
        write(self.directory, files)
        return self

    def end(self, code=0):
        if code is not None:
            self.call("end_job", code=code, leader="one")
        self.files.job._held.close()
        return self

    def fetch(self, root=None, **options):
        return transfer.fetch({"one": Host()}, self.id, root or self.taken.root, **options)


@pytest.mark.parametrize("repository", [None, ".", "..", "sub"])
def test_ignored_files_and_environments_are_not_sent(project, repository):
    sent = {".gitignore": "data/\n*.env\n", "train.py": "1", "sub/.gitignore": "*.big", "sub/a b.py": "2"}
    others = ["data/x", "out/a.env", "sub/a.big", "venv/pyvenv.cfg", "__pycache__/a.pyc", "run/seed.json"]
    write(project, sent | dict.fromkeys(others, ""))
    os.mkfifo(project / "pipe")
    if repository:
        subprocess.run(["git", "init", "-q", project / repository], check=True)
    job = Job(project)
    assert read(job.directory) == sent and (job.directory / "out").is_dir()
    assert job.taken.left_out == ["data/", "out/a.env", "sub/a.big"]
    assert state.path().stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("rule", ["my [own]/", "/deep/", "deep/*/"])
def test_the_rules_of_a_repository_apply_in_a_directory_that_it_ignores(project, rule):
    inner = project / "deep/my [own]"
    write(project, {".gitignore": ".env\n" + rule.replace("[", r"\["), "deep/my [own]/train.py": ""})
    write(inner, {".env": ""})
    subprocess.run(["git", "init", "-q", project], check=True)
    assert list(Snapshot(inner).entries) == ["train.py"]
    assert list(Snapshot(inner, [".env"]).entries) == [".env", "train.py"]
    write(project, {".gitignore": "*"})
    with pytest.raises(ValueError, match="Git ignores everything .* `git init`"):
        Snapshot(inner)


def test_without_git_ignored_files_are_not_sent_by_accident(project, monkeypatch):
    write(project, {"sub/.gitignore": "secret", "sub/secret": ""})
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ValueError, match="Install git"):
        Snapshot(project)


@pytest.mark.parametrize(
    ("tracked", "ignored", "fix"),
    [
        ("data/sample.csv", "data/part-1.csv", "data"),
        ("data/cats/1.jpg", "data/dogs/1.jpg", "data"),
        ("data/a.tfrecord-0-of-2", "data/a.tfrecord-1-of-2", "data"),
        ("sample.csv", "rest.csv", "*.csv"),
        ("config.json", "metrics.json", None),
        ("data/README.md", "data/part-1.csv", None),
        ("configs/a.yaml", "configs/local.yaml", None),
        ("data/a.csv", "logs/a.csv", None),
    ],
)
def test_a_job_does_not_get_part_of_a_folder(project, tracked, ignored, fix):
    rule = os.path.dirname(ignored) if "dogs" in ignored or "logs" in ignored else ignored
    write(project, {".gitignore": rule, tracked: "", ignored: ""})
    if fix is not None:
        with pytest.raises(ValueError, match="only part of") as raised:
            Snapshot(project)
        assert f"--include {fix} " in str(raised.value).replace("'", "")
        assert {tracked, ignored} <= Snapshot(project, [fix]).entries.keys()
    assert ignored not in Snapshot(project, excludes=[rule] * bool(fix)).entries


def test_included_data_has_no_size_limit_and_is_sent_once(project, tmp_path, monkeypatch):
    monkeypatch.setattr(snapshot, "MAX_BYTES", 100)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    large = "x" * 3_000_000
    write(
        tmp_path,
        {"disk/train/a": large, "disk/train/empty": "", "disk/private": "", "project/big": "y" * 101},
    )
    (project / "data").symlink_to(tmp_path / "disk")
    with pytest.raises(ValueError, match=r"at most 0 MiB .* big .* --include"):
        Snapshot(project)
    flags = {"includes": ["./data/train/"], "excludes": ["big"]}
    first, second = Job(project, "a", **flags), Job(project, "b", **flags)
    assert read(second.directory) == {"train.py": "1", "data/train/a": large, "data/train/empty": ""}
    assert (first.sent, second.sent) == ("3 files (2.9 MiB)", None)
    shared = [(job.directory / "data/train/a").stat() for job in (first, second)]
    assert os.path.samestat(*shared) and shared[0].st_mode & 0o222 == 0
    for path, message in [("../disk", "inside"), (".", "inside"), ("typo", "no such file")]:
        with pytest.raises(ValueError, match=message):
            Snapshot(project, [path])


def test_a_link_keeps_its_target_and_must_not_dangle(project, tmp_path):
    write(tmp_path, {"disk/a": "", "project/data/a": "ours"})
    (tmp_path / "alias").symlink_to("disk")
    (project / "inner").symlink_to(project / "data/a")
    (project / "outer").symlink_to("../alias")
    job = Job(project).end()
    assert [os.readlink(job.directory / name) for name in ("inner", "outer")] == [
        "data/a",
        str(tmp_path / "alias"),
    ]
    (tmp_path / "alias").unlink()
    with pytest.raises(HostError, match="to which outer links. Pass --include outer"):
        Job(job.taken)


def test_a_replaced_host_gets_the_files_as_they_were(project):
    write(project, {"data/a": "a"})
    taken = Snapshot(project, ["data"])
    write(project, {"train.py": "2"})
    assert read(Job(taken).directory) == {"train.py": "1", "data/a": "a"}
    shutil.rmtree(state.path())
    write(project, {"data/a": "2"})
    with pytest.raises(HostError, match="data/a has changed"):
        Job(taken)


def test_only_changes_are_sent_and_nothing_is_written_through_a_link(project, tmp_path):
    write(project, {"old/m.py": "m", "run.sh": "r", "file": "f", "data/a": "a", "data/b": "b"})
    write(tmp_path, {"outside/a": "theirs", "outside/b": "b"})
    job = Job(project).writes({"old/__pycache__/m.pyc": ""}).end()
    shutil.rmtree(job.directory / "data")
    (job.directory / "data").symlink_to(tmp_path / "outside")
    shutil.rmtree(project / "old")
    for name in ("file", "data/b"):
        (project / name).unlink()
    (project / "run.sh").chmod(0o755)
    write(project, {"train.py": "2", "file/inner": "i"})
    job = Job(project)
    assert job.sent == "2 files (2 B)" and read(job.directory) == read(project)
    assert os.access(job.directory / "run.sh", os.X_OK) and not (job.directory / "old").exists()
    assert read(tmp_path / "outside") == {"a": "theirs", "b": "b"}


def test_results_come_home_without_the_checkpoints(project):
    write(project, {"model": "old", "notes": "old", "input": "old"})
    saved = {CHECKPOINT: "", "run/seed.json": "", "run/model-1/model.json": "", "run/.run": ""}
    results = {"model": "new", "logs/a": "x" * 2_500_000, "run/model.keras": "", "model.json": "{}"}
    job = Job(project, "run").writes(results | saved).end()
    (job.directory / "latest").symlink_to(job.directory / "logs")
    (job.directory / "input").unlink()
    write(project, {"notes": "edited"})
    arrived, (note,) = job.fetch()
    assert read(project) == {"train.py": "1", "notes": "edited", "input": "old", **results}
    assert arrived == "fetched 5 files (2.4 MiB): latest, logs/, model, model.json, run/"
    assert os.readlink(project / "latest") == "logs" and "removed input on its host, but not here" in note
    assert job.fetch()[0] is None
    job.fetch(with_checkpoints=True)
    later = Job(project, "run").end()
    shutil.rmtree(later.directory / os.path.dirname(CHECKPOINT))
    later.fetch()
    assert saved.items() <= read(project).items()


def test_a_file_that_the_job_has_not_seen_is_never_overwritten(project):
    write(
        project,
        {".gitignore": "all.csv", "all.csv": "100 rows", "export/graph": "old", "export/weights": "old"},
    )
    results = {"all.csv": "1 row", "export/graph": "job", "export/weights": "job"}
    job = Job(project).writes({**results, "free": "job"}).end()
    write(project, {"export/graph": "mine"})
    before, (_, (note,)) = read(project), job.fetch()
    aside = {f"results-{job.id}/{name}": text for name, text in (results | {".gitignore": "*\n"}).items()}
    assert read(project) == before | aside | {"free": "job"}
    assert "did not overwrite all.csv, export/graph" in note
    write(project, {f"results-{job.id}/all.csv": "annotated"})
    job.fetch()
    assert [path.read_text() for path in sorted(project.glob("results-*/all.csv"))] == ["annotated", "1 row"]


def test_jobs_at_the_same_time_keep_their_own_code_and_results(project):
    first = Job(project, command="a")
    write(project, {"train.py": "2"})
    second = Job(project, command="b")
    assert "separate directory" in second.notes[0]
    for job, text in ((first, "1"), (second, "2")):
        assert (job.directory / "train.py").read_text() == text
        job.writes({"model": text}).end().fetch()
    assert [(project / name).read_text() for name in ("model", f"results-{second.id}/model")] == ["1", "2"]
    assert Job(project, command="b").directory == second.directory
    running = Job(project, "run")
    with pytest.raises(HostError, match=f"runs job {running.id} with the same --checkpoints"):
        Job(project, "run")


def test_a_later_job_finds_what_earlier_ones_have_left_unless_the_user_has_deleted_it(project):
    write(project, {"log": "a"})
    killed = Job(project).writes({"log": "ab", "saved/1": "", "cache/x": ""}).end(None)
    job = Job(project).writes({"saved/2": ""}).end()
    assert read(job.directory) == {"train.py": "1", "log": "ab", "saved/1": "", "saved/2": "", "cache/x": ""}
    assert "continues with log as the previous job" in job.notes[-1]
    job.fetch()
    assert read(project) == read(job.directory)
    write(project, {".gitignore": "saved\ncache"})
    job = Job(project).writes({"saved/3": "", "log": "abc"}).end()
    assert len(os.listdir(job.directory / "saved")) == 3
    shutil.rmtree(project / "saved")
    assert read(Job(project).directory) == read(project)
    # Both jobs whose files were not fetched still have them.
    for old, expected in (
        (killed, {"log": "ab", "saved/1": "", "cache/x": ""}),
        (job, {"log": "abc", "saved/3": ""}),
    ):
        (folder := project.parent / old.id).mkdir()
        old.fetch(folder)
        assert read(folder) == expected


def test_a_result_that_a_later_job_removes_is_removed_here_too(project):
    Job(project).writes({"out/part-0": "a", "out/part-1": "b", "out/notes": ""}).end().fetch()
    write(project, {"out/notes": "mine"})
    job = Job(project).end()
    shutil.rmtree(job.directory / "out")
    _, (deleted, kept) = job.writes({"out/part-0": "ab"}).fetch()
    assert read(project / "out") == {"part-0": "ab", "notes": "mine"}
    assert "deleted out/part-1" in deleted and "out/notes on its host, but not here" in kept


def test_other_hosts_add_only_the_files_that_the_leader_lacks():
    offered = {
        "one": ["model", "20270109-120000/log", "rows-0"],
        "two": ["model", "20270109-120001/log", "rows-1"],
    }
    chosen = transfer.choose({host: dict.fromkeys(names) for host, names in offered.items()})
    assert (list(chosen["one"]), list(chosen["two"])) == (offered["one"], ["rows-1"])


def test_a_run_of_a_moved_project_is_not_started_over(project):
    first = Job(project, "run", name="code/project").writes({CHECKPOINT: ""}).end()
    with pytest.raises(HostError, match="--project code/project to continue"):
        Job(project, "run", name="moved/project")
    assert not (Job(project, "run", name="moved/project", is_given=True).directory / "run").exists()
    assert Job(project, "run", name="code/project", is_given=True).directory == first.directory


def test_removing_a_job_frees_what_no_other_needs(project):
    write(project, {"data": "shared"})
    kept = Job(project, "other").end()
    write(project, {"train.py": "2"})
    job = Job(project, "run").writes({CHECKPOINT: "", "model": ""})
    with pytest.raises(HostError, match="Stop it"):
        Host().call("remove_job", job=job.id, is_trial=False)
    losses = Host().call("remove_job", job=job.end().id, is_trial=True)
    assert losses == ["the checkpoints of its run", "files that were not fetched (model)"]
    Host().call("remove_job", job=job.id, is_trial=False)
    assert [one["record"]["id"] for one in Host().call("list_jobs")] == [kept.id]
    assert not job.directory.exists() and len(read(state.path("files"))) == 3
    with pytest.raises(HostError, match="not the ID"):
        Host().call("remove_job", job="../runs", is_trial=False)


def test_a_run_of_0_6_0_is_found_once_from_any_launcher(project, tmp_path):
    golden = pathlib.Path(__file__).parents[3] / "stored_data/golden/0.6.0/copy/copies"
    copies = shutil.copytree(golden, tmp_path / "cache/tfdist_ext/copies")
    (old,) = copies.glob("project-????????")
    with pytest.raises(HostError, match="may be another project's"):
        Job(project, "run-1")
    shutil.copy(old / "train.py", project)
    job = Job(project, "run-1").end()

    def contents(root):
        return {path.relative_to(root): path.read_bytes() for path in root.rglob("*") if path.is_file()}

    assert contents(job.directory) == contents(old)
    assert contents(old) == contents(golden / old.name)
    Host().call("remove_job", job=job.id, is_trial=False)
    assert os.listdir(Job(project, "run-1").directory) == ["train.py"]


def test_files_with_the_names_of_checkpoint_files_come_home(project):
    results = {".run/editor.xml": "", "seed.json": "", "out/model.json": ""}
    Job(project).writes({**results, "out/checkpoint-0000000005-ab/state": ""}).end().fetch()
    assert read(project) == {"train.py": "1", **results}


def test_directories_and_files_can_change_places(project):
    write(project, {"a/x": ""})
    job = Job(project).writes({"b/x": ""}).end()
    shutil.rmtree(job.directory / "a")
    job.writes({"a": "file"}).fetch()
    assert (project / f"results-{job.id}/a").read_text() == "file" and (project / "a/x").exists()
    write(job.directory, {"b/unfetched": ""})
    for name in ("b", f"results-{job.id}"):
        shutil.rmtree(project / name)
    write(project, {"b": "file"})
    assert read(Job(project).directory) == read(project)


def test_what_a_job_writes_above_its_directory_is_named_and_protected(project):
    job = Job(project, "../saved").writes({"../saved/seed.json": ""}).end()
    outside = str(job.directory.parent / "saved")
    assert outside in job.fetch()[1][0]
    assert Host().call("remove_job", job=job.id, is_trial=True) == [outside]


def test_an_excluded_pattern_applies_in_every_folder(project):
    write(project, {"a/key.pem": "", "a/data": "", "data": ""})
    assert list(Snapshot(project, excludes=["*.pem", "data"]).entries) == ["a", "a/data", "train.py"]


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("src/mine/model.py", ["src"]),
        ("mine/__init__.py scripts/train.py", ["."]),
        ("src/__init__.py src/datasets.py", ["."]),
        ("examples/pyproject.toml examples/yaml.py", []),
    ],
)
def test_the_packages_of_a_snapshot(names, expected):
    assert import_path.usual_roots(names.split()) == expected
