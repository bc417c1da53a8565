"""The TPU notebook runs whole on the cores of Colab and of Kaggle."""

import nbformat
import pytest

from tests.docs.notebooks import execution
from tests.support import tpu_emulator as emulator

pytestmark = [pytest.mark.processes, pytest.mark.full]
COUNT = (
    "from tests.support import tpu_emulator as emulator; print(len(emulator.compilations), 'compilations')"
)


@pytest.mark.parametrize(("cores", "devices"), [(1, "1 TPU core"), (8, "8 TPU cores")])
def test_the_notebook_checks_the_tpu_trains_and_resumes(cores, devices):
    notebook = execution.read(execution.NOTEBOOKS["colab_tpu"])
    selftest = execution.code_cells(notebook)[1]
    notebook.cells += [nbformat.v4.new_code_cell(source) for source in (COUNT, selftest.source)]
    execution.execute(notebook, PIP_NO_INDEX="1", **emulator.environment(cores))
    text = execution.printed(notebook)
    assert "all checks passed" in selftest.outputs[0].text
    assert "12 steps per epoch; the last batch has 29 of 128" in text and text.count("bit-identical") == 2
    assert f"A TPU was used. 8 epochs on {devices} and 3 on one CPU" in text and execution.has_plot(notebook)
    assert "\n2 compilations\n" in text and "will differ" not in text
    assert "this kernel may hold the TPU" in text.splitlines()[-1]
