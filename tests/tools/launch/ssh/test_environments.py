"""Hosts that have only Python build the job's environment."""

import contextlib
import importlib.metadata
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

from tests.support import ssh_lab
from tests.tools.launch.ssh import jobs, test_sshd, wheels
from tests.tools.launch.ssh.test_jobs import desk  # noqa: F401
from tests.tools.launch.ssh.test_sshd import one_process  # noqa: F401
from tfdist_ext._src.tools.launch.environments import bootstrap, install
from tfdist_ext._src.tools.launch.environments.recipe import Recipe
from tfdist_ext._src.tools.launch.project.snapshot import Snapshot

pytestmark = [pytest.mark.processes, pytest.mark.lab, pytest.mark.ssh]
PYTHON = "/usr/bin/python{}.{}".format(*sys.version_info)
needs_python = pytest.mark.skipif(not os.path.exists(PYTHON), reason=f"the hosts need {PYTHON}")
PYPROJECT = '[project]\nname = "mine"\nversion = "1"\ndependencies = ["helper", "keras"]\n'
REPORTS = """
    import helper, importlib.metadata, tfdist_ext
    print("has", helper.VERSION, importlib.metadata.version("keras"), tfdist_ext.__file__.startswith(sys.prefix))
"""


def write_helper(folder, version):
    wheels.write(folder, "helper", version, {"helper.py": f"VERSION = {version}"})


@pytest.mark.quick
def test_an_environment_is_named_by_what_it_contains(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (project := tmp_path / "project").mkdir()
    keys = []
    for name, text in [
        ("requirements.txt", "-r more.in\ntfdist-ext[parquet]\n--index-url https://index.invalid"),
        ("train.py", "1"),
        ("more.in", "tabulate"),
        ("pyproject.toml", PYPROJECT),
    ]:
        (project / name).write_text(text)
        keys.append((recipe := Recipe(Snapshot(project))).key)
    assert keys[0] == keys[1] and len(set(keys)) == 3
    arguments = recipe.arguments({})
    assert arguments["files"] == ["pyproject.toml", "requirements.txt"]
    assert arguments["extras"]["tfdist_ext"] == ["parquet"]
    assert arguments["settings"]["index-url"] == ["https://index.invalid"]


@pytest.mark.quick
def test_the_users_index_comes_before_the_hosts_and_missing_folders_are_dropped(tmp_path):
    (tmp_path / "pip.conf").write_text("[global]\nindex-url = https://private.invalid\nfind-links = /no/such")
    own = bootstrap.index_settings(
        {"PIP_CONFIG_FILE": str(tmp_path / "pip.conf"), "UV_INDEX": "a=https://a.invalid"}
    )
    of_host = {"index-url": ["https://mirror.invalid"], "find-links": [str(tmp_path)]}
    variables = bootstrap.with_settings(
        {"UV_INDEX_URL": "https://old.invalid"}, bootstrap.merged(of_host, own)
    )
    assert variables["UV_DEFAULT_INDEX"] == variables["PIP_INDEX_URL"] == "https://private.invalid"
    assert (variables["UV_INDEX"], variables["PIP_EXTRA_INDEX_URL"]) == (
        "a=https://a.invalid",
        "https://a.invalid",
    )
    assert variables["UV_FIND_LINKS"] == str(tmp_path) and "UV_INDEX_URL" not in variables


@pytest.mark.quick
@pytest.mark.parametrize(
    ("build", "has_gpu", "expected"),
    [("tensorflow", True, "tensorflow[and-cuda]==2"), ("tensorflow-cpu", False, "tensorflow-cpu==2")],
)
def test_a_host_gets_one_build_of_tensorflow(build, has_gpu, expected):
    lines = install.own_requirements("file:///a.whl", {build: "2", "keras": "3"}, {}, has_gpu)
    assert [line for line in lines[1:] if "never" not in line] == [expected, "keras==3"]


@needs_python
@pytest.mark.ci_cases("requirements")
@pytest.mark.parametrize("kind", ["requirements", "pyproject", "lock"])
def test_a_host_installs_the_projects_packages_once(desk, tmp_path, monkeypatch, kind):  # noqa: F811
    wheels.write_all(folder := tmp_path / "wheels")
    wheels.write(folder, "keras", "3.0", {})
    write_helper(folder, 1)
    monkeypatch.setenv("PIP_FIND_LINKS", str(folder))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    if kind == "requirements":
        (desk.project / "requirements.txt").write_text("helper<2\nkeras==3.0\ntfdist_ext\n")
    else:
        (desk.project / "pyproject.toml").write_text(PYPROJECT.replace('"keras"', '"keras==3.0"'))
    if kind == "lock":
        lock = [
            "lock",
            "--quiet",
            "--no-index",
            "--find-links",
            folder,
            "--python",
            sys.executable,
            "--no-cache",
        ]
        subprocess.run([sys.executable, "-m", "uv", *lock], cwd=desk.project, check=True)
    write_helper(folder, 2)
    before = sorted(os.listdir(desk.project))
    for is_first in (True, False):
        job = desk.run(REPORTS, "--hosts", "one").wait()
        assert f"has {1 + (kind == 'pyproject')} {importlib.metadata.version('keras')} True" in job.text
        assert ("building a Python environment on one" in job.text) == is_first
    assert sorted(os.listdir(desk.project)) == sorted([*before, "task.py"])


@needs_python
@pytest.mark.full
def test_a_package_that_no_index_has_is_one_error(desk, tmp_path, monkeypatch):  # noqa: F811
    wheels.write_all(desk.project / "wheels")
    (desk.project / "requirements.txt").write_text("--no-index\n--find-links wheels\nhelper\n")
    line = desk.run(REPORTS, "--hosts", "one").wait(2).lines[-1]
    assert re.search("one  cannot install the job's packages: .*helper.* --python", line)
    write_helper(desk.project / "wheels", 1)
    assert "has 1" in desk.run(REPORTS, "--hosts", "one").wait().text


@needs_python
@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.skipif(ssh_lab.why_not() is not None, reason=f"{ssh_lab.why_not()}")
def test_a_repository_trains_on_bare_hosts_and_outlives_its_launcher(one_process):  # noqa: F811
    if subprocess.run([PYTHON, "-c", f"import os; os.listdir({sys.prefix!r})"], user=1000).returncode:
        pytest.skip("the hosts' user cannot read this environment")
    hosts = ["one", "two", "three"]
    with ssh_lab.SshLab(["laptop", "office", *hosts]) as lab, contextlib.ExitStack() as stack:
        root, project = lab.home.parent, lab.disk("laptop") / "project"
        root.chmod(0o755)
        with (root / "passwd").open("a") as users:
            users.write(f"guest:*:1000:1000::{lab.home}:/bin/sh\n")
        for name in hosts:
            shutil.rmtree(lab.disk(name) / ".ssh")
            subprocess.run(["chown", "-R", "1000:1000", lab.disk(name)], check=True)
        for name in ("laptop", "office"):
            (lab.disk(name) / ".ssh/config").write_text("User guest\n")
        wheels.write_all(root / "wheels")
        write_helper(root / "wheels", 1)
        imports = "import helper, pathlib\nfrom . import settings\n"
        checks = "assert sum(int(one.read_text()) for one in pathlib.Path('data').glob('*.csv')) == settings.TOTAL\n"
        files = {
            "requirements.txt": "helper\n",
            "total.toml": "total = 6",
            ".gitignore": "data/*\n!data/1.csv\n.env\n",
            ".env": "TOKEN=made-up",
            "src/mine/__init__.py": "",
            "src/mine/settings.py": "import tomllib\nTOTAL = tomllib.load(open('total.toml', 'rb'))['total']",
            "src/mine/train.py": imports + checks + test_sshd.SCRIPT,
            **{f"data/{number}.csv": str(number) for number in (1, 2, 3)},
        }
        for name, text in files.items():
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).write_text(text)

        def start(host, directory, command):
            index = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(root / "wheels")}
            process = lab.start(host, ["tfdist-ext", *command.split()], directory, env=index, **jobs.OUTPUT)
            return stack.enter_context(contextlib.closing(jobs.Job(process)))

        flags = "--copy --include data --detach --seed 1 --checkpoints run-1 --max-restarts 1 --log-dir logs"
        start(
            "laptop", "project", f"train --hosts one,two,three {flags} -m mine.train --pause {root}/go"
        ).wait()
        lab.host("laptop").unplug()
        lab.kill("laptop")
        (lab.disk("office") / "results").mkdir()
        following = start("office", "results", "jobs follow one")
        following.until("paused")
        (task,) = [
            pid
            for pid, words in lab.processes("three").items()
            if "tfdist_ext._src.tools.launch.commands.train" in words
        ]
        assert os.stat(f"/proc/{task}").st_uid == 1000
        os.kill(task, signal.SIGKILL)
        (root / "go").touch()
        test_sshd.assert_equal(following.wait(), one_process)
        assert "after 1 restart" in following.text
        assert sorted(os.listdir(lab.disk("office") / "results")) == ["logs", "model.keras"]
        assert not list(lab.disk("one").rglob(".env"))
        jobs.wait_until(lambda: not any("python" in str(lab.processes(name)) for name in hosts))
