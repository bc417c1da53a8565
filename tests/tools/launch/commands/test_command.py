"""The shell command dispatches, and answers at once."""

import subprocess
import sys
import types

import pytest

import tfdist_ext
from tfdist_ext._src.tools.launch.commands import command

pytestmark = pytest.mark.processes


def test_help_imports_no_heavy_dependency():
    argv = [sys.executable, "-X", "importtime", "-m", "tfdist_ext", "--help"]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and "usage: tfdist-ext SUBCOMMAND" in done.stdout
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "tfdist_ext" in imported
    assert not imported & {"tensorflow", "keras", "numpy", "zmq", "rich"}


@pytest.mark.parametrize("name", ["train", "run", "doctor", "inspect"])
def test_the_launcher_leaves_tensorflow_alone(name):
    code = (
        f"import sys\nfrom tfdist_ext._src.tools.launch.commands import command\n"
        f"try:\n    command.main([{name!r}, '--help'])\nexcept SystemExit:\n    pass\n"
        "sys.exit(sum(name in sys.modules for name in ('tensorflow', 'keras', 'numpy', 'zmq')))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and f"usage: tfdist-ext {name}" in done.stdout


@pytest.mark.parametrize(
    ("argv", "code", "out", "err"),
    [
        (["--help"], 0, "subcommands:", ""),
        ([], 2, "", "subcommands:"),
        (["--version"], 0, tfdist_ext.__version__, ""),
        (["docter"], 2, "", "Did you mean 'doctor'?"),
        (["???"], 2, "", "unknown subcommand '???'"),
    ],
)
def test_answers(capsys, argv, code, out, err):
    assert command.main(argv) == code
    captured = capsys.readouterr()
    assert out in captured.out and err in captured.err


def test_the_rest_of_the_line_goes_to_the_subcommand(monkeypatch):
    seen = []
    demo = types.ModuleType("tfdist_ext._src.tools.launch.demo.demo")
    demo.main = lambda argv: seen.append(argv) or 4
    monkeypatch.setitem(sys.modules, "tfdist_ext._src.tools.launch.demo.demo", demo)
    assert command.main(["demo", "--out", "x"]) == 4
    assert seen == [["--out", "x"]]


def test_every_subcommand_has_its_module(capsys):
    for name, _, _ in command._SUBCOMMANDS:
        with pytest.raises(SystemExit, match="0"):
            command.main([name, "--help"])
        assert f"usage: tfdist-ext {name}" in capsys.readouterr().out
