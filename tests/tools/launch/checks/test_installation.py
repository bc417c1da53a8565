"""If TensorFlow cannot be imported, the commands name the cause, the versions and the fix once."""

import os
import platform
import signal
import subprocess
import sys

import pytest

from tests.cluster.processes import environment_of_a_task
from tfdist_ext._src.base import builds
from tfdist_ext._src.tools.launch.checks import installation

pytestmark = pytest.mark.processes
# The error of TensorFlow 2.20 to 2.22 with NumPy 2.6.
ERROR = "AttributeError: 'builtin_function_or_method' object has no attribute '_tf_api_names'"
RAISES = "len._tf_api_names = ()"
CRASHES = """
import resource, signal
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
signal.raise_signal(signal.SIGILL)
"""
NUMPY_FIX = "Run `pip install 'numpy>=1.26,<2.6'`."
GENERAL_FIX = "pip install -c constraints.txt '.[cpu]'"
# TensorFlow wraps the error of a native library in advice.
NATIVE_ERROR = """\
Traceback (most recent call last):
  File "pywrap_tensorflow.py", line 88, in <module>
    raise ImportError(
ImportError: Traceback (most recent call last):
  File "pywrap_tensorflow.py", line 73, in <module>
ImportError: libtensorflow_cc.so.2: cannot open shared object file


Failed to load the native TensorFlow runtime.
"""


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a command with the given source as `tensorflow`, and the metadata of NumPy 2.6."""
    site = tmp_path / "site"
    (site / "numpy-2.6.0.dist-info").mkdir(parents=True)
    (site / "numpy-2.6.0.dist-info/METADATA").write_text("Name: numpy\nVersion: 2.6.0\n")
    (site / "keras.py").write_text("import tensorflow")
    (tmp_path / "script.py").write_text("print('the script ran')")

    def call(arguments, tensorflow):
        (site / "tensorflow.py").write_text(tensorflow)
        variables = environment_of_a_task()
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(site), variables.get("PYTHONPATH")]))
        return subprocess.run(
            [sys.executable, "-P", "-m", "tfdist_ext", *arguments.split()],
            cwd=tmp_path,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=300,
        )

    return call


@pytest.mark.ci_cases("selftest-1")
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ("demo", 1),
        ("doctor", 1),
        ("doctor --patches", 1),
        ("selftest", 1),
        ("train --workers 2 --max-restarts 3 script.py", 2),
        pytest.param("train --ps 1 script.py", 2, marks=pytest.mark.full),
        pytest.param("train --elastic 2:3 script.py", 2, marks=pytest.mark.full),
    ],
)
def test_an_exception_is_explained_once(run, arguments, code):
    done = run(arguments, RAISES)
    assert done.returncode == code, done.stdout
    assert done.stdout.count(f"cannot be imported: {ERROR}") == done.stdout.count(NUMPY_FIX) == 1, done.stdout
    ((name, version),) = builds.installed_builds().items()
    for part in (f"{name} {version}, keras 3.", "numpy 2.6.0", f"Python {platform.python_version()}"):
        assert part in done.stdout
    for part in ("Traceback", "All is well", "the script ran"):
        assert part not in done.stdout


@pytest.mark.parametrize(("arguments", "code"), [("doctor", 1), ("train script.py", 128 + signal.SIGILL)])
def test_a_crash_is_explained(run, arguments, code):
    done = run(arguments, CRASHES)
    assert done.returncode == code, done.stdout
    assert "cannot be imported: the process was killed by SIGILL" in done.stdout and "AVX" in done.stdout


def test_a_readiness_probe_does_not_import_tensorflow(run):
    done = run("doctor --ready", RAISES)
    assert done.returncode == 0 and "All is well" in done.stdout


def test_a_file_in_the_working_directory_is_not_run_by_the_check(run, tmp_path):
    (tmp_path / "keras.py").write_text("raise OSError('my own file ran')")
    done = run("doctor", "")
    assert done.returncode == 0, done.stdout
    # The tasks do import it. The installation is intact, so their traceback is the explanation.
    done = run("train --workers 1 script.py", "")
    assert done.returncode == 1 and "OSError: my own file ran" in done.stdout
    assert "cannot be imported" not in done.stdout


def test_an_import_that_times_out_is_a_problem(monkeypatch, tmp_path):
    (tmp_path / "tensorflow.py").write_text("import signal\nsignal.pause()")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setitem(sys.modules, "keras", None)
    monkeypatch.setattr(installation, "_TIMEOUT_SECONDS", 0.1)
    assert "timed out after 0.1 s" in installation.import_problem()


@pytest.mark.parametrize(
    ("code", "tensorflows", "numpy", "fix"),
    [
        (1, ["tensorflow"], "2.6.0rc1", NUMPY_FIX),
        (1, ["tensorflow"], "1.25.2", NUMPY_FIX),
        (1, ["tensorflow"], "2.5.5", GENERAL_FIX),
        (1, [], None, GENERAL_FIX),
        (-signal.SIGSEGV, ["tensorflow"], "1.26.0", GENERAL_FIX),
        (-signal.SIGKILL, ["tensorflow"], "2.5.5", "out of memory"),
        (1, ["tensorflow-tpu"], "2.3.5", "pip install '.[tpu]'"),
        (1, ["tensorflow", "tensorflow-cpu"], "2.6.0", "pip uninstall -y tensorflow tensorflow-cpu"),
    ],
)
def test_the_fix_follows_the_cause(code, tensorflows, numpy, fix):
    versions = {"numpy": numpy} if numpy else {"Python": "3.11.0"}
    message = installation.explain(code, ERROR, dict.fromkeys(tensorflows, "2.20.0"), versions)
    assert fix in message.splitlines()[-1]


def test_the_cause_is_the_error_of_the_native_library():
    first = installation.explain(1, NATIVE_ERROR, {}, {}).splitlines()[0]
    assert first.endswith("imported: ImportError: libtensorflow_cc.so.2: cannot open shared object file")


def test_the_advised_numpy_is_the_one_that_pip_installs(pytestconfig):
    advised = installation.explain(1, ERROR, {}, {"numpy": "9.0"}).split("'")[-2]
    assert (
        advised.startswith("numpy>=") and f'"{advised}"' in (pytestconfig.rootpath / "setup.py").read_text()
    )
