"""The documentation builds without warnings, and the reference has every public name."""

import ast
import pathlib
import re
import subprocess
import sys

import pytest

import tfdist_ext
from tests.docs import api_pages
from tfdist_ext import deprecated
from tfdist_ext.cluster import environment
from tfdist_ext.diagnostics.report import summary
from tfdist_ext.run_records.analysis import trace
from tfdist_ext.run_records.recording import listener

pytestmark = pytest.mark.usefixtures("preloaded_python")

ROOT = pathlib.Path(__file__).parents[2]


def test_the_documentation_builds_without_warnings(tmp_path):
    done = subprocess.run(
        [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-b", "text", "docs", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr[-5000:]
    reference = "\n".join(path.read_text() for path in (tmp_path / "api").glob("*.txt"))
    missing = [
        name for name in tfdist_ext.__all__ if f".{name}(" not in reference and f".{name}\n" not in reference
    ]
    folders = {"checkpoint", "cluster", "collectives", "data", "diagnostics", "errors", "events", "layers", "placement",
               "strategies", "testing", "transport", "update_policies", "cluster_resolver", "coordinator",
               "experimental", "batch", "optimizers"}  # fmt: skip
    assert set(missing) == folders


@pytest.mark.parametrize("path", api_pages.PAGES, ids=lambda path: path.name)
def test_the_lists_of_names_are_current(path):
    text = path.read_text()
    assert text == api_pages.updated(text), "Run `python -m tests.docs.api_pages`."
    assert not re.findall(r"(?m)^\| .*\? \|$", text), (
        "A docstring starts with a question instead of a summary."
    )


def test_every_variable_of_the_environment_is_in_the_reference():
    page = (ROOT / "docs/api/environment-variables.md").read_text()
    values = [value for name, value in vars(environment).items() if name.isupper()]
    texts = [text for value in values for text in (value if isinstance(value, tuple) else [value])]
    names = [text for text in texts if isinstance(text, str)]
    assert len(names) >= 12
    assert [name for name in names if name not in page] == []


def emitted():
    """Returns the events that the package emits, with the fields that are written out."""
    for path in (ROOT / "tfdist_ext").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "events.emit":
                yield ast.literal_eval(node.args[0]), {word.arg for word in node.keywords if word.arg}


def test_every_event_is_in_the_reference_and_those_that_a_report_hears_are_emitted():
    rows = re.findall(
        r"^\| `(\w+)` \|[^|]*\| (.*) \|$", (ROOT / "docs/api/errors.md").read_text(), re.MULTILINE
    )
    listed = {name: set(re.findall(r"`(\w+)`", fields)) for name, fields in rows}
    found = dict(emitted())
    assert listed.keys() == found.keys()
    assert {name: fields - listed[name] for name, fields in found.items() if fields - listed[name]} == {}
    assert listed.keys() == {*listener.SUMMED, *listener.TOLD, *deprecated.EVENTS}
    assert {*summary.FAILURES, *trace.MARKS} <= listed.keys()


def test_the_compression_that_pages_and_messages_suggest_can_be_constructed():
    paths = [*(ROOT / "docs").rglob("*.md"), *(ROOT / "tfdist_ext").rglob("*.py")]
    calls = {call for path in paths for call in re.findall(r"tfdist_ext\.TopK\(.*?\)", path.read_text())}
    assert calls and all(eval(call).fraction > 0 for call in calls)
