"""Runs notebooks in a new kernel, and prepares their outputs for committing."""

import hashlib
import os
import pathlib
import re
import sys
import tempfile

import nbformat
from jupyter_client.kernelspec import KernelSpec
from jupyter_client.manager import KernelManager
from nbclient import NotebookClient

ROOT = pathlib.Path(__file__).parents[3]
NOTEBOOKS = {path.stem: path for path in sorted((ROOT / "notebooks").glob("*.ipynb"))}
CELL_TIMEOUT_SECONDS = 3600
# TensorFlow's C++ code prints these at start-up, whatever the log level.
START_UP_LINE = re.compile(
    r"^.*(absl::InitializeLog|\b[IWE]0000 \d\d:\d\d:[\d.]+ +\d+ \w+\.cc:\d+\]).*\n", re.MULTILINE
)
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_JUPYTER_FOLDERS = (
    "IPYTHONDIR",
    "JUPYTER_CONFIG_DIR",
    "JUPYTER_DATA_DIR",
    "JUPYTER_RUNTIME_DIR",
)


class _Manager(KernelManager):
    # Replaces the installed kernels, which may be missing or belong to another Python.
    kernel_spec = None


def read(path):
    return nbformat.read(path, as_version=4)


def code_cells(notebook):
    return [cell for cell in notebook.cells if cell.cell_type == "code"]


def code_digest(notebook):
    return hashlib.sha256("\0".join(cell.source for cell in code_cells(notebook)).encode()).hexdigest()[:16]


def execute(notebook, python=sys.executable, **variables):
    """Runs a notebook from an empty folder outside the checkout, and leaves no kernel or file behind."""
    with tempfile.TemporaryDirectory() as scratch:
        folders = {name: pathlib.Path(scratch, name.lower()) for name in (*_JUPYTER_FOLDERS, "TMPDIR", "PWD")}
        for folder in folders.values():
            folder.mkdir()
        inherited = {"TF_CONFIG", "TFDIST_RESTART_COUNT", "MPLBACKEND", "PYTHONPATH"}
        environment = {name: value for name, value in os.environ.items() if name not in inherited}
        environment |= {name: str(folder) for name, folder in folders.items()} | variables
        manager = _Manager(connection_file=f"{scratch}/kernel.json", transport="ipc", ip=f"{scratch}/socket")
        manager.kernel_spec = KernelSpec(
            argv=[str(python), "-m", "ipykernel_launcher", "-f", "{connection_file}"]
        )
        client = NotebookClient(
            notebook,
            km=manager,
            timeout=CELL_TIMEOUT_SECONDS,
            record_timing=False,
            coalesce_streams=True,
            resources={"metadata": {"path": str(folders["PWD"])}},
        )
        try:
            client.execute(env=environment)
        finally:
            if manager.has_kernel:
                manager.shutdown_kernel(now=True)
    return notebook


def printed(notebook):
    """Returns all text that the cells printed."""
    return "".join(output.get("text", "") for cell in code_cells(notebook) for output in cell.outputs)


def has_plot(notebook):
    return any(
        "image/png" in output.get("data", {}) for cell in code_cells(notebook) for output in cell.outputs
    )


def clean(notebook):
    """Removes TensorFlow's start-up lines and terminal codes, and records which code produced the outputs."""
    for cell in code_cells(notebook):
        for output in cell.outputs:
            if output.output_type == "stream":
                output.text = START_UP_LINE.sub("", _COLOR.sub("", output.text).replace("\r", ""))
        cell.outputs = [output for output in cell.outputs if output.get("text") != ""]
    notebook.metadata.language_info = {"name": "python"}
    notebook.metadata.code_digest = code_digest(notebook)
    return notebook
