"""Every block of code of README and docs runs."""

import pathlib
import re
import shlex
import subprocess
import sys

import pytest

from tests.docs.pages import PAGES, ROOT, commands, read
from tests.unit.cluster.processes import environment_of_a_task

pytestmark = pytest.mark.usefixtures("preloaded_python")

READ = {str(path.relative_to(ROOT)): read(path) for path in PAGES}
PROGRAMS = [program for page in READ.values() for program in page.programs]
COMMANDS = [(page, line, command) for page in READ.values() for line, command in page.commands]
# What installs the package, or starts this very test: `.ci/run` runs the lines of README in a new environment, and
# tests/processes/launch runs the demo.
RUN_BY_CI = {
    "python3 -m venv .venv && . .venv/bin/activate && pip install -c constraints.txt -e '.[cpu]' && tfdist-ext demo",
    *(command for page, _, command in COMMANDS if page.path == "README.md" and "pytest" in command),
}
# Nothing else on a page may be of another language than these.
LANGUAGES = {"python", "bash", "text", "json", "yaml", "toctree", "eval-rst", ""}
# The scripts that a new user starts from.
WITHOUT_WARNINGS = {
    "README",
    "checkpoints",
    "evaluator",
    "large-embeddings",
    "large-models",
    "parameter-servers",
    "raw-ids",
    "synchronous-training",
}
# The first program of each of these runs in the `ci` tier.
MAIN_GUIDES = {"checkpoints", "large-models", "parameter-servers", "synchronous-training"}


def run(arguments, folder, files):
    for name, text in files.items():
        (folder / name).write_text(text)
    if not (folder / "examples").exists():
        (folder / "examples").symlink_to(ROOT / "examples")
    done = subprocess.run(
        arguments,
        cwd=folder,
        env={**environment_of_a_task(), "MPLBACKEND": "Agg", "TF_CPP_MIN_LOG_LEVEL": "3"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
    return done


def test_pages_have_code_and_no_other_languages():
    # A pattern that finds nothing would pass everything.
    assert len(PROGRAMS) >= 12 and len(COMMANDS) >= 6
    assert MAIN_GUIDES <= {pathlib.Path(program.page).stem for program in PROGRAMS}
    for page in READ.values():
        assert set(page.languages) <= LANGUAGES, page.path


def tier_of(page, is_first):
    if page == "README.md":
        return pytest.mark.quick
    return pytest.mark.ci if is_first and pathlib.Path(page).stem in MAIN_GUIDES else pytest.mark.full


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(program, marks=tier_of(program.page, program is READ[program.page].programs[0]))
        for program in PROGRAMS
    ],
    ids=[f"{program.page}:{program.line}" for program in PROGRAMS],
)
def test_python_runs(program, tmp_path):
    # As many empty lines as put each line where an error message can name it.
    script = tmp_path / (pathlib.Path(program.page).stem.replace("-", "_").lower() + "_page.py")
    script.write_text(program.source)
    launcher = [sys.executable, "-m", "tfdist_ext.launch.command", "run", *(program.flags or []), "--"]
    prefix = [] if program.flags is None else launcher
    done = run([*prefix, sys.executable, str(script)], tmp_path, READ[program.page].files)
    if pathlib.Path(program.page).stem in WITHOUT_WARNINGS:
        assert "UserWarning" not in done.stdout + done.stderr


@pytest.mark.parametrize(
    ("page", "line", "command"),
    [
        pytest.param(page, line, command, marks=tier_of(page.path, is_first=False), id=f"{page.path}:{line}")
        for page, line, command in COMMANDS
        if command not in RUN_BY_CI
    ],
)
def test_commands_run(page, line, command, tmp_path):
    words = shlex.split(command)
    assert words[0] in ("tfdist-ext", "python"), f"{page.path}:{line}: who runs `{command}`?"
    programs = {"tfdist-ext": [sys.executable, "-m", "tfdist_ext.launch.command"], "python": [sys.executable]}
    arguments = [part for word in words for part in programs.get(word, [word])]
    run(arguments, tmp_path, page.files)


def test_commands_are_split_from_their_comments():
    block = "# A comment.\ntfdist-ext run --workers 2 -- python train.py   # two\n\npython -m x"
    assert commands(block, 5) == [
        (6, "tfdist-ext run --workers 2 -- python train.py"),
        (8, "python -m x"),
    ]


def anchors(path):
    """Returns the anchors of a page's headings, as GitHub derives them."""
    text = re.sub(r"(?ms)^```.*?^```$", "", path.read_text())
    return {
        re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in re.findall(r"(?m)^#+ (.*)", text)
    }


def test_links_between_pages_lead_somewhere():
    broken = []
    for path in {*PAGES, *ROOT.glob("*.md"), *ROOT.glob("examples/*/README.md")}:
        for name, anchor in re.findall(r"\]\((?!https?:)([^)#\s]*)#?([^)\s]*)\)", path.read_text()):
            target = path.parent / (name or path.name)
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{path.relative_to(ROOT)}: {name}#{anchor}")
    assert broken == []
    assert "supported-versions" in anchors(ROOT / "docs/installation.md")


def test_the_paths_in_the_architecture_page_exist():
    paths = re.findall(r"`([\w/]+(?:/|\.py))`", (ROOT / "docs/design/architecture.md").read_text())
    assert len(paths) > 30
    assert [
        path for path in paths if not (ROOT / "tfdist_ext" / path.removeprefix("tfdist_ext/")).exists()
    ] == []
