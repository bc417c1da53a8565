"""On an untested release or build, a warning and `doctor` name each patch that cannot be applied."""

import importlib.metadata
import re
import subprocess
import sys

import pytest

from tfdist_ext._src.base import releases
from tfdist_ext._src.tools.launch.checks import doctor

pytestmark = pytest.mark.processes
CONSEQUENCE = r"`Context.add_c_function`.* cannot be applied: .*can hang the chief"


@pytest.fixture
def visit(monkeypatch, capsys):
    monkeypatch.delenv("TF_CONFIG", raising=False)
    return lambda *flags: (doctor.main(flags), capsys.readouterr().out)


@pytest.mark.full
def test_doctor_names_the_versions(visit):
    code, text = visit()
    assert (
        code == 0
        and "Installed: TensorFlow 2." in text
        and f"Keras {importlib.metadata.version('keras')}." in text
    )
    assert visit("--patches")[0] == 0


@pytest.mark.parametrize("flags", [(), ("--patches",)])
def test_doctor_names_the_skipped_patches_of_an_untested_tensorflow(visit, monkeypatch, flags):
    monkeypatch.setitem(releases.TESTED, "TensorFlow", ((2, 1), (2, 2)))
    code, text = visit(*flags)
    assert code == 1 and "All is well" not in text
    assert re.search(f"PROBLEM: .*{CONSEQUENCE}.*TensorFlow>=2.1,<2.2", text)


def test_doctor_names_a_changed_function_of_an_untested_keras(visit, monkeypatch):
    import keras

    monkeypatch.setitem(releases.TESTED, "Keras", ((3, 1), (3, 2)))
    monkeypatch.setattr(keras.layers.Embedding, "call", lambda self, ids: ids)
    code, text = visit()
    assert code == 1 and "not tested with Keras" in text and "hang" not in text
    assert re.search(r"Embedding.call` takes \(self, ids\).*raises UnsupportedReleaseError", text)


def test_doctor_names_a_build_without_the_c_library(visit, monkeypatch):
    monkeypatch.setattr("tfdist_ext._src.base.compat.c_api._LIBRARY", "libmissing.so")
    code, text = visit("--patches")
    assert code == 1 and re.search(CONSEQUENCE, text) and "lacks libmissing.so" in text


@pytest.mark.full
def test_the_chief_warns_and_connects(preloaded_python):
    program = (
        "import tfdist_ext, tfdist_ext._src.base.releases as releases\n"
        "releases.TESTED['TensorFlow'] = (2, 1), (2, 2)\n"
        "print(tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process(1)).num_workers)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    assert done.stdout == "1\n", done.stderr
    assert re.search(CONSEQUENCE, done.stderr) and "not tested with TensorFlow" in done.stderr


def test_the_tested_ranges_are_those_that_pip_installs(pytestconfig):
    setup = (pytestconfig.rootpath / "setup.py").read_text()
    assert all(f'"{releases.requirement(name).lower()}"' in setup for name in releases.TESTED)
    assert releases.is_tested("TensorFlow", "2.22.0rc1") and not releases.is_tested("TensorFlow", "2.100.0")
    assert f"tensorflow-tpu=={releases.FOR_TPUS};" in setup
    assert releases.is_tested("TensorFlow", releases.FOR_TPUS) and not releases.is_tested(
        "TensorFlow", "2.19.0"
    )
