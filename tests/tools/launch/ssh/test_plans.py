"""Host lists, the placement of tasks, and the diagnosis of hosts that are not ready."""

import subprocess
import sys

import pytest

import tfdist_ext
from tfdist_ext._src.tools.launch.commands import run
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.project import sources
from tfdist_ext._src.tools.launch.ssh import checks, connection, hosts, login, network

pytestmark = [pytest.mark.processes, pytest.mark.quick]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "one,,two",
        "one:x",
        "one:-1",
        "fd00::1",
        "-oProxyCommand=x",
        "a b",
        "$(x)",
        "one:0",
        "one:2222",
        "one:22",
        "a[3-1]",
        "a[x]",
        "a[1-9999][1-9]",
    ],
)
def test_invalid_host_lists(text):
    with pytest.raises(ValueError, match="--hosts"):
        hosts.parse_list(text)


def test_host_files_of_horovod_and_mpi():
    text = (
        "# Rack 1\r\nme@one slots=2 max_slots=4\r\n\r\ntwo\tslots = 3 # new\r\nfd00::1\r\nfour:2\r\nfour\r\n"
    )
    assert hosts.parse_file(text, "f") == {"me@one": 2, "two": 3, "fd00::1": 1, "four": 3}
    assert hosts.parse_file("me@n[08-09].a slots=22", "f") == {"me@n08.a": 22, "me@n09.a": 22}
    with pytest.raises(ValueError, match="f, line 2: expected `NAME slots=N`; received 'two 4'"):
        hosts.parse_file("one\ntwo 4", "f")


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        (JobShape(num_workers=2), "worker:0 on a; worker:1 on b"),
        (JobShape(chief=True, evaluator=True), "chief:0, evaluator:0 on a; worker:0-1 on b"),
        (
            JobShape(num_workers=3, chief=True, num_ps=3),
            "ps:0, ps:2, chief:0, worker:0 on a; ps:1, worker:1-2 on b",
        ),
    ],
)
def test_placement(shape, expected):
    assert hosts.describe(hosts.place(shape, {"a": 1, "b": 2})) == expected


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--hosts a,b --workers 3", "3 workers, but the hosts have slots for 2"),
        ("--hosts a,b --elastic 2:4", "4 workers, but the hosts have slots for 2"),
        ("--copy", "--copy needs --hosts"),
        ("--hosts a --hostfile f", "either --hosts or --hostfile"),
        ("--hostfile missing", "cannot read --hostfile missing"),
        ("--detach", "--detach needs --hosts"),
        ("--hosts a --include data", "--include needs --copy"),
        ("--hosts a --mpi", "use mpirun"),
        ("--hosts a --copy --directory d", "remove --directory"),
        ("--hosts a --env NOT_SET_ANYWHERE", "the variable is not set"),
        ("--peer-timeout-seconds 0", "positive number of seconds"),
    ],
)
def test_invalid_flags(flags, message, capsys, monkeypatch):
    monkeypatch.delattr(run.SshJob, "check")
    with pytest.raises(SystemExit, match="2"):
        run.main([*flags.split(), "--", "true"])
    assert message in capsys.readouterr().err


def test_the_interface_of_ssh_is_tried_first_and_link_local_addresses_never():
    found = {
        "lo": ["127.0.0.1", "::1"],
        "docker0": ["172.17.0.1"],
        "eth0": ["fe80::1%eth0", "fd00::2", "10.0.0.2"],
    }
    assert network.candidates(found, "fd00::2", []) == ["10.0.0.2", "fd00::2", "172.17.0.1"]
    assert network.candidates(found, None, ["eth0"]) == ["10.0.0.2", "fd00::2"]
    assert network.candidates(found, None, ["eth9"]) == []


def test_a_listener_without_the_token_is_not_the_peer():
    beacon = network.Beacon("127.0.0.1")
    address, port, token = beacon.target
    failures = network.probe({"right": beacon.target, "wrong": (address, port, token[::-1])})
    beacon.close()
    assert failures == {"wrong": "another host has this address"}


@pytest.mark.parametrize(
    ("code", "errors", "expected"),
    [
        (255, "me@one: Permission denied (publickey).\n", "ssh-copy-id one"),
        (127, "sh: 1: /venv/python: not found\n", "cannot run /venv/python"),
        (1, "ModuleNotFoundError: No module named 'tfdist_ext._src.tools.launch.ssh'\n", "an older version"),
        (1, "Traceback\nImportError: no libz\n", "exited with 1: ImportError: no libz"),
        (None, "Welcome to one\n", "no response for 30 s"),
    ],
)
def test_explanations(code, errors, expected):
    error = str(login.explain("one", "/venv/python", code, errors, "no response for 30 s"))
    assert expected in error and "Welcome" not in error


def test_versions_are_compared_with_the_launcher_and_with_most_hosts():
    facts = {
        name: {"versions": {"keras_version": version}} for name, version in zip("abc", "122", strict=True)
    }
    assert {name: str(error) for name, error in checks.version_problems(facts).items()} == {
        "a": "has Keras 1, but b has 2. Install the same versions on all hosts"
    }
    with pytest.raises(connection.HostError, match=f"0.0.1, but this host has {tfdist_ext.__version__}"):
        checks.check_package({"versions": {"tfdist_ext_version": "0.0.1"}}, None)


def test_the_sources_of_a_script_are_its_local_imports(tmp_path, monkeypatch):
    files = {
        "src/train.py": "import json, util, numpy.random\ndef f():\n    from models.nets import a",
        "src/util.py": "import train\r\n",
        "src/models/__init__.py": "",
        "src/models/nets/a.py": "from .. import losses\nfrom ..losses import name\nimport optional",
        "src/models/losses.py": "not Python",
        "src/unused.py": "",
    }
    monkeypatch.chdir(tmp_path)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(text.encode())
    found = sources.of_script("./src/train.py")
    assert found.files.keys() == files.keys() - {"src/unused.py"} and found.packages == ["numpy"]
    (tmp_path / "src/util.py").write_text("import train\n")
    assert sources.of_script("src/train.py") == found


@pytest.mark.parametrize("module", ["mine.train", "mine"])
def test_a_module_runs_as_with_python_m(module, tmp_path):
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/__init__.py").write_text("print('first')\nRATE = 1")
    body = "import sys\nfrom . import RATE\nprint(__name__, __spec__.name, __file__, sys.argv, sys.path[0], RATE)"
    for name in ("train.py", "__main__.py"):
        (tmp_path / "mine" / name).write_text(body)
    ours = "from tfdist_ext._src.tools.scripts import modules, source; "
    ours += f"source.Script.read(modules.find({module!r}), {module!r}).run(['x'])"
    outputs = [
        subprocess.check_output([sys.executable, *words], cwd=tmp_path)
        for words in (["-m", module, "x"], ["-c", ours])
    ]
    assert outputs[0] == outputs[1]
