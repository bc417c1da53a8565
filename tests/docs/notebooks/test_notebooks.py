"""Every notebook runs outside the checkout, and is stored with current outputs that say nothing of the machine."""

import json
import re
import urllib.parse

import nbformat
import pytest
from nbclient.exceptions import CellExecutionError

from tests.docs.notebooks import execution

pytestmark = pytest.mark.processes
REGENERATE = "Run `python -m tests.docs.notebooks`."


@pytest.fixture(params=execution.NOTEBOOKS)
def notebook(request):
    return execution.read(execution.NOTEBOOKS[request.param])


@pytest.mark.full
def test_runs_from_its_first_to_its_last_cell_and_draws(notebook):
    assert execution.has_plot(execution.execute(notebook, PIP_NO_INDEX="1"))


@pytest.mark.full
@pytest.mark.parametrize("name", ["colab_tpu", "crash_and_resume"])
def test_every_cell_can_run_twice(name):
    sources = [cell.source for cell in execution.code_cells(execution.read(execution.NOTEBOOKS[name]))]
    cells = [nbformat.v4.new_code_cell(source) for source in sources for _ in range(2)]
    notebook = execution.execute(nbformat.v4.new_notebook(cells=cells), PIP_NO_INDEX="1")
    assert execution.has_plot(notebook) and "nothing is left to train" not in execution.printed(notebook)


def test_is_stored_with_the_outputs_of_its_current_code(notebook):
    nbformat.validate(notebook)
    assert notebook.metadata.get("code_digest") == execution.code_digest(notebook), REGENERATE
    cells = execution.code_cells(notebook)
    assert [cell.execution_count for cell in cells] == list(range(1, len(cells) + 1)), REGENERATE
    assert execution.has_plot(notebook)


def test_outputs_have_no_machine_paths_or_log_noise(notebook):
    for output in (output for cell in execution.code_cells(notebook) for output in cell.outputs):
        assert output.output_type != "error" and output.get("name") != "stderr", output
        data = {kind: value for kind, value in output.get("data", {}).items() if kind != "image/png"}
        text = output.get("text", "") + urllib.parse.unquote(json.dumps(data))
        assert not re.search(
            r"(?<![\w/<])/(tmp|home|root|usr|opt|var|Users)/|site-packages|Traceback|\x1b", text
        ), text
        assert str(execution.ROOT) not in text and not execution.START_UP_LINE.search(text), text


def test_the_first_cell_installs_from_one_variable(notebook):
    first = execution.code_cells(notebook)[0].source
    reference = execution.code_cells(execution.read(execution.NOTEBOOKS["placement"]))[0].source
    assert first == reference or notebook == execution.read(execution.NOTEBOOKS["colab_tpu"])
    assert first.count('SOURCE = ""') == 1 and "%pip install" in first
    assert not any(
        re.search(r"(from|import|-m) examples", cell.source) for cell in execution.code_cells(notebook)
    )


def test_every_notebook_is_in_the_manual():
    listed = re.findall(r"notebooks/(\w+)\.ipynb", (execution.ROOT / "docs/examples.md").read_text())
    assert set(listed) == set(execution.NOTEBOOKS) and listed


@pytest.mark.full
def test_the_tpu_notebook_reports_a_tpu_that_it_cannot_use():
    notebook = execution.execute(execution.read(execution.NOTEBOOKS["colab_tpu"]), TPU_NAME="local")
    result = execution.printed(notebook).splitlines()[-1]
    assert result.startswith("NO TPU WAS USED.") and "'local'" in result and "1 logical CPU device " in result
    assert "The selftest FAILED" in execution.printed(notebook)


@pytest.mark.full
def test_a_cell_that_fails_is_shown():
    cells = ["import os; listed = os.listdir()", "assert False, os.environ['GIVEN'] + str(listed)"]
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    with pytest.raises(CellExecutionError, match=r"yes\[\]"):
        execution.execute(notebook, GIVEN="yes")
