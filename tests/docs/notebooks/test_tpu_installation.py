"""The first cell of the TPU notebook leaves one build of TensorFlow, and asks for a restart only if one is needed."""

import importlib.metadata
import importlib.util
import types

import pytest
from IPython.core.inputtransformer2 import TransformerManager

from tests.docs.notebooks import execution

pytestmark = [pytest.mark.processes, pytest.mark.full]


@pytest.fixture
def run(monkeypatch):
    """Runs the cell on a pretended machine, and returns its pip commands."""

    def run_cell(builds, has_libtpu, loaded=()):
        source = execution.code_cells(execution.read(execution.NOTEBOOKS["colab_tpu"]))[0].source
        source = source.replace('SOURCE = ""', 'SOURCE = "file:///source"').replace("import sys\n", "")
        found, commands = {"tfdist_ext": True, "libtpu": has_libtpu, "tensorflow": builds}, []
        shell = types.SimpleNamespace(
            run_line_magic=lambda _, line: commands.append(eval(f"f'''{line}'''", names))
        )
        modules = {name: types.SimpleNamespace(__version__=version) for name, version in dict(loaded).items()}
        names = {"get_ipython": lambda: shell, "sys": types.SimpleNamespace(modules=modules)}
        code = TransformerManager().transform_cell(source)
        with monkeypatch.context() as patch:
            patch.setattr(importlib.util, "find_spec", found.get)
            patch.setattr(importlib.metadata, "packages_distributions", lambda: {"tensorflow": builds})
            patch.setattr(importlib.metadata, "version", {"numpy": "2.1.3", "protobuf": "5.29.0"}.get)
            exec(code, names)
        return commands

    return run_cell


@pytest.mark.parametrize(
    ("builds", "has_libtpu", "removed", "extra"),
    [
        pytest.param([], True, [], ",tpu", id="Colab"),
        pytest.param(["tensorflow_cpu"], True, ["tensorflow-cpu"], ",tpu", id="Kaggle"),
        pytest.param(
            ["tensorflow", "tensorflow_tpu"], True, ["tensorflow", "tensorflow-tpu"], ",tpu", id="mixed"
        ),
        pytest.param(["tensorflow_tpu"], True, [], ",tpu", id="after a restart"),
        pytest.param(["tensorflow"], False, [], "", id="CPU"),
        pytest.param([], False, [], ",cpu", id="empty"),
    ],
)
def test_one_build_is_left(run, builds, has_libtpu, removed, extra):
    *removals, installation = run(builds, has_libtpu, {"numpy": "2.1.3", "google.protobuf": "5.29.0"})
    assert [sorted(command.split()[3:]) for command in removals] == ([removed] if removed else [])
    assert installation == f'install --quiet "tfdist_ext[examples,placement{extra}] @ file:///source"'


@pytest.mark.parametrize("module", ["numpy", "google.protobuf", "tensorflow"])
def test_a_module_that_is_replaced_while_in_use_asks_for_a_restart(run, module):
    with pytest.raises(AssertionError, match="Restart the kernel"):
        run(["tensorflow_cpu"], True, {module: "9.0"})
