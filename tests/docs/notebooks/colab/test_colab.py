"""The notebooks install the package and run in environments with the package versions of Colab's runtimes.

`.ci/full colab` provides COLAB_PYTHON, an interpreter of Colab's version. No accelerator is involved.
"""

import json
import os
import pathlib
import subprocess
import sys

import nbformat
import pytest
from nbclient.exceptions import CellExecutionError

from tests.docs.notebooks import execution

pytestmark = [
    pytest.mark.processes,
    pytest.mark.packages,
    pytest.mark.full,
    pytest.mark.skipif("COLAB_PYTHON" not in os.environ, reason="run `.ci/full colab`"),
]

HERE = pathlib.Path(__file__).parent
# Prints the installed versions, and the distributions of which the kernel has imported a module.
PROBE = """
import importlib.metadata as _metadata, json as _json, sys as _sys
_owners = _metadata.packages_distributions()
print("PROBE", _json.dumps({
    "versions": {one.name: one.version for one in _metadata.distributions()},
    "loaded": [name for module in _sys.modules for name in _owners.get(module, ())],
}))
"""
# Colab's kernel imports these at start-up, for its display of plots and tables.
PRELOAD = "import matplotlib.pyplot, numpy, google.protobuf"


def run(*command, **options):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=1800, **options)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


class Runtime:
    def __init__(self, folder, kind):
        self.python = folder / "bin/python"
        run(os.environ["COLAB_PYTHON"], "-m", "venv", folder)
        pins = dict(
            line.split("==") for line in (HERE / f"{kind}.txt").read_text().splitlines() if line[0] != "#"
        )
        libtpu = pins.pop("libtpu", None)
        run(self.python, "-m", "pip", "install", "--no-deps", "--no-compile", *map("==".join, pins.items()))
        if libtpu:
            # Without chips, the driver asks Google's cloud for them for minutes. pip needs only its name and version.
            (packages,) = folder.glob("lib/python*/site-packages")
            (packages / "libtpu.py").write_text("raise ImportError('libtpu is a placeholder')")
            (metadata := packages / f"libtpu-{libtpu}.dist-info").mkdir()
            (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: libtpu\nVersion: {libtpu}\n")

    def execute(self, name, source):
        """Runs a notebook with SOURCE set, and returns its output and the packages that its first cell replaced."""
        notebook = execution.read(execution.NOTEBOOKS[name])
        first = execution.code_cells(notebook)[0]
        first.source = first.source.replace('SOURCE = ""', f"SOURCE = {str(source)!r}")
        index, new = notebook.cells.index(first), nbformat.v4.new_code_cell
        notebook.cells[index : index + 1] = [new(PRELOAD + PROBE), first, new(PROBE)]
        execution.execute(notebook, self.python, PATH="/usr/bin:/bin", PIP_COMPILE="0")
        text = execution.printed(notebook)
        before, after = (json.loads(line[6:]) for line in text.splitlines() if line.startswith("PROBE "))
        replaced = {
            one for one, version in before["versions"].items() if after["versions"].get(one) != version
        }
        assert {"ipykernel", "pyzmq", "numpy"} <= set(before["loaded"])
        assert not replaced & set(before["loaded"])
        assert (
            execution.has_plot(notebook) and "not tested with" not in text and "cannot be applied" not in text
        )
        return text, replaced, after["versions"]


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """The working tree as a path, a git URL and a wheel."""
    folder = tmp_path_factory.mktemp("sources")
    path = folder / "a checkout"
    for name in run(
        "git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=execution.ROOT
    ).splitlines():
        if (execution.ROOT / name).is_file():
            (path / name).parent.mkdir(parents=True, exist_ok=True)
            (path / name).write_bytes((execution.ROOT / name).read_bytes())
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.invalid"]
    for arguments in (
        ["init"],
        ["add", "."],
        ["commit", "-m", "Copy"],
        ["clone", "--bare", ".", folder / "tfdist.git"],
    ):
        run(*git, *arguments, cwd=path)
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder, path)
    return {
        "path": path,
        "git": f"git+{(folder / 'tfdist.git').as_uri()}",
        "wheel": next(folder.glob("*.whl")),
    }


@pytest.fixture(scope="module")
def cpu_runtime(tmp_path_factory):
    return Runtime(tmp_path_factory.mktemp("cpu"), "cpu")


@pytest.fixture(scope="module")
def tpu_runtime(tmp_path_factory):
    return Runtime(tmp_path_factory.mktemp("tpu"), "tpu")


@pytest.mark.parametrize("name", execution.NOTEBOOKS)
def test_on_the_cpu_and_gpu_runtimes(cpu_runtime, sources, name):
    source = sources[{"placement": "git", "large_models": "path"}.get(name, "wheel")]
    text, replaced, versions = cpu_runtime.execute(name, source)
    assert replaced <= {"keras"} and versions["tensorflow"] == "2.20.0"
    if name == "colab_tpu":
        assert text.splitlines()[-1].startswith("NO TPU WAS USED.")


def test_without_a_source_the_first_cell_names_the_variable(tpu_runtime):
    with pytest.raises(CellExecutionError, match="AssertionError.*Set SOURCE"):
        tpu_runtime.execute("placement", "")


def test_the_tpu_runtime_gets_the_tpu_build_and_keeps_its_driver(tpu_runtime, sources):
    text, replaced, versions = tpu_runtime.execute("colab_tpu", sources["git"])
    assert replaced <= {"keras"}
    assert versions["tensorflow-tpu" if "tensorflow-tpu" in versions else "tensorflow_tpu"] == "2.20.0"
    assert "tensorflow" not in versions
    assert text.splitlines()[-1].startswith("NO TPU WAS USED.")


@pytest.mark.parametrize("name", sorted(set(execution.NOTEBOOKS) - {"colab_tpu"}))
def test_the_other_notebooks_on_the_tpu_runtime(tpu_runtime, sources, name):
    _, replaced, _ = tpu_runtime.execute(name, sources["wheel"])
    assert replaced <= {"keras"}
