"""Every block of code of README and docs runs."""

import pathlib
import re
import shlex
import subprocess
import sys

import pytest

from tests.cluster.processes import environment_of_a_task
from tests.docs.pages import PAGES, ROOT, commands, missing_lines, read

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

READ = {str(path.relative_to(ROOT)): read(path) for path in PAGES}
PROGRAMS = [program for page in READ.values() for program in page.programs]
COMMANDS = [(page, line, command) for page in READ.values() for line, command in page.commands]
TUTORIAL = READ["docs/tutorial.md"]
# What installs the package, or starts this very test: `.ci/run` runs the lines of README in a new environment, and
# tests/tools/launch runs the demo.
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


def run(arguments, folder, files, code=0):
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
        timeout=600,
    )
    assert done.returncode == code, f"{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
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
    launcher = [sys.executable, "-m", "tfdist_ext", "run", *(program.flags or []), "--"]
    prefix = [] if program.flags is None else launcher
    done = run([*prefix, sys.executable, str(script)], tmp_path, READ[program.page].files)
    if pathlib.Path(program.page).stem in WITHOUT_WARNINGS:
        assert "UserWarning" not in done.stdout + done.stderr


@pytest.mark.parametrize(
    ("page", "line", "command"),
    [
        pytest.param(page, line, command, marks=tier_of(page.path, is_first=False), id=f"{page.path}:{line}")
        for page, line, command in COMMANDS
        if command not in RUN_BY_CI and page is not TUTORIAL
    ],
)
def test_commands_run(page, line, command, tmp_path):
    run_command(page, command, tmp_path)


def run_command(page, command, folder, code=0):
    """Runs a command of a page, checks the output that the page shows, and returns the whole output."""
    words = shlex.split(command)
    assert words[0] in ("tfdist-ext", "python"), f"{page.path}: who runs `{command}`?"
    programs = {"tfdist-ext": [sys.executable, "-m", "tfdist_ext"], "python": [sys.executable]}
    done = run([part for word in words for part in programs.get(word, [word])], folder, page.files, code)
    printed = f"{done.stdout}\n{done.stderr}"
    assert missing_lines(page.outputs.get(command, ""), printed) == [], printed
    return printed


def test_the_tutorial_resumes_and_exports(tmp_path):
    one, two, crash, resume, _, _, export = (command for _, command in TUTORIAL.commands)
    printed = [run_command(TUTORIAL, command, tmp_path) for command in (one, two)]
    run_command(TUTORIAL, crash, tmp_path, code=137)
    printed.append(run_command(TUTORIAL, resume, tmp_path))
    alone, together, resumed = (float(re.search(r"Test loss ([\d.]+),", text)[1]) for text in printed)
    # Two workers add float32 gradients in another order than one, and a resume repeats their bits.
    assert resumed == together == pytest.approx(alone, abs=1e-3)
    assert "Epoch 1/5" not in printed[-1]
    assert "Step:      225" in run_command(TUTORIAL, export, tmp_path)


@pytest.mark.full
def test_the_tutorial_compares_policies(tmp_path):
    """Its step on two hosts runs in tests/tools/launch/ssh."""
    one, *_, compare, winner, _ = (command for _, command in TUTORIAL.commands)
    table = run_command(TUTORIAL, compare, tmp_path)
    seconds = {
        name: float(value) for name, value in re.findall(r"(?m)^\| (\S.*?) +\|[ \d.]+\| ([\d.]+)", table)
    }
    # The page claims a factor of three. Rounding can move a crossing of the target by one evaluation.
    assert 2.5 * seconds["synchronous"] < seconds["one device"]
    assert f"--update-policy {min(seconds, key=seconds.get)} " in winner
    printed = [run_command(TUTORIAL, command, tmp_path) for command in (one, winner)]
    alone, together = (float(re.search(r"Test loss ([\d.]+),", text)[1]) for text in printed)
    assert together == pytest.approx(alone, abs=1e-3)


def test_shown_output_is_compared_without_its_numbers():
    shown = "Epoch 1/3\n...\n9ms/step | loss: 0.25 ...\nSaved in .../run"
    assert missing_lines(shown, "Epoch 1/3\n2s/step   | loss: 0.26 | 1\nSaved in /home/run") == []
    assert (
        missing_lines(shown, "Epoch 1/3 of 2\n2s/step | loss: nan | 1\nSaved in /run")
        == shown.split("\n")[:3:2]
    )


def test_a_guide_closes_with_at_most_five_limits():
    sections = [
        path.read_text().partition("\n## Limits\n")[2] for path in (ROOT / "docs/guides").rglob("*.md")
    ]
    assert sum(map(bool, sections)) > 20
    assert [text for text in sections if "\n#" in text or text.count("\n- ") > 5] == []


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
    # A row of the table of layers names their folders without the layer.
    source = ROOT / "tfdist_ext/_src"
    folders = [ROOT, source, *source.iterdir()]
    assert [path for path in paths if not any((folder / path).exists() for folder in folders)] == []
