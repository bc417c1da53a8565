"""The documentation builds without warnings or broken links, and the reference shows exactly the declared names."""

import ast
import importlib
import pathlib
import re
import subprocess
import sys

import pytest
import tensorflow as tf

import tfdist_ext
from tests.docs import api_pages, declarations, links
from tests.support import preloaded
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.run_records.analysis import trace
from tfdist_ext._src.cluster.run_records.recording import listener
from tfdist_ext._src.tools.diagnostics.report import summary

pytestmark = pytest.mark.processes
ROOT = pathlib.Path(__file__).parents[2]


@pytest.fixture(scope="module")
def build(tmp_path_factory):
    """Returns the folder of the HTML site, and the process that built it."""
    site = tmp_path_factory.mktemp("build").resolve() / "site"
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "docs", site]
    with preloaded.everywhere():
        return site, subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600)


def test_the_documentation_builds_without_warnings(build):
    _, done = build
    assert done.returncode == 0, done.stderr[-5000:]


def test_every_link_in_the_site_resolves(build):
    site, _ = build
    # The positive control.
    bad = ["missing.html", "index.html#missing", "#missing", "missing.svg", "https://example.invalid/a.js"]
    control = '<a href="{}"><a class="x" href="{}"><a href="{}"><img src="{}"><script src="{}">'.format(*bad)
    (site / "control.html").write_text(control)
    assert links.broken_in_site(site) == {("control.html", link) for link in bad}


def test_files_outside_docs_are_linked_as_pages(build):
    site, _ = build
    for name in ["changelog", "contributing", "notebooks/placement", "examples/digits/README"]:
        assert (site / f"{name}.html").is_file()
    assert 'src="../_images/' in (site / "notebooks/placement.html").read_text()
    downloads = {path.name for path in site.glob("_downloads/*/*") if path.suffix in (".md", ".ipynb")}
    assert not downloads, "Add these to `PAGES` in docs/_ext/repository_pages.py, or link to a page."


def test_the_pages_that_the_source_and_the_notebooks_mention_exist():
    paths = [*(ROOT / "tfdist_ext").rglob("*.py"), *(ROOT / "notebooks").glob("*.ipynb")]
    found = links.mentions("\n".join(path.read_text() for path in paths))
    assert any("#" in mention for mention in found)
    control = {"docs/missing.md", "docs/index.md#missing"}
    assert {mention for mention in found | control if not links.exists(mention)} == control


def test_the_reference_shows_exactly_the_declared_names(build):
    site, _ = build
    # Compares what Sphinx has rendered, so that `:members:` without a list cannot publish undeclared names.
    reference = "\n".join(path.read_text() for path in (site / "api").glob("*.html"))
    shown = set(re.findall(r'<dt class="sig sig-object py" id="([^"]+)"', reference))
    assert shown == {
        f"{declaration.module}.{declaration.name}{suffix}"
        for declaration in declarations.read()
        for suffix in ("", *(f".{member}" for member in declaration.members))
    }


def test_the_public_modules_have_exactly_the_declared_names():
    declared = {(found.module, found.name): found.value for found in declarations.read()}
    paths = [path.relative_to(ROOT).with_suffix("") for path in (ROOT / "tfdist_ext").rglob("*.py")]
    modules = {".".join(path.parts).removesuffix(".__init__") for path in paths if "_src" not in path.parts}
    # The reference describes these together, as the names of `tf.distribute`.
    mirrors = {
        name for name in modules if re.match(r"tfdist_ext\.(cluster_resolver|coordinator|experimental)", name)
    }
    exported = {
        (module, name)
        for module in modules - mirrors
        for name in vars(importlib.import_module(module)).get("__all__", ())
        if f"{module}.{name}" not in modules
    }
    # The top package also has short names for some members of the others.
    short = {
        ("tfdist_ext", name)
        for (_, name), value in declared.items()
        if getattr(tfdist_ext, name, None) is value
    }
    assert exported == declared.keys() | short
    parents = {module.rpartition(".")[0] for module, _ in declared}
    assert modules - mirrors - parents - {"tfdist_ext.__main__"} <= {module for module, _ in declared}


def test_the_names_that_guides_and_notebooks_use_are_declared():
    paths = [ROOT / "README.md", *(ROOT / "docs/guides").rglob("*.md"), *(ROOT / "notebooks").glob("*.ipynb")]
    text = "\n".join(path.read_text() for path in paths if path.name != "upgrading.md")
    used = set(re.findall(r"tfdist_ext\.(\w+)\.(\w+)", text))
    for module, names in re.findall(r"from tfdist_ext\.(\w+) import ([\w, ]+)", text):
        used.update((module, name) for name in names.split(", "))
    declared = declarations.read()
    public = {tuple(f"{found.module}.{found.name}".split(".")[1:3]) for found in declared}
    assert used and used - public == set()
    members = {member for found in declared if found.name.endswith("Strategy") for member in found.members}
    assert set(re.findall(r"\bstrategy\.(\w+)", text)) - members - set(dir(tf.distribute.Strategy)) == set()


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
    assert listed.keys() == {*listener.SUMMED, *listener.TOLD}
    assert {*summary.FAILURES, *trace.MARKS} <= listed.keys()


def test_the_compression_that_pages_and_messages_suggest_can_be_constructed():
    paths = [*(ROOT / "docs").rglob("*.md"), *(ROOT / "tfdist_ext").rglob("*.py")]
    calls = {call for path in paths for call in re.findall(r"tfdist_ext\.TopK\(.*?\)", path.read_text())}
    assert calls and all(eval(call).fraction > 0 for call in calls)
