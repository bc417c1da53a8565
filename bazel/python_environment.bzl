"""A Python toolchain with the interpreter and third-party packages of the active environment."""

# The new environment sees the active one's packages but does not run its .pth files. An editable installation of
# this project would otherwise supply the modules that a target forgot to declare.
_CREATE = """
import pathlib, site, sys, venv

if sys.version_info < (3, 11):
    sys.exit("Python 3.11 or later is required; found " + sys.version.split()[0] + ".")
venv.create("venv", symlinks=True)
folders = [*([site.getusersitepackages()] if site.ENABLE_USER_SITE else []), *site.getsitepackages()]
packages = next(pathlib.Path("venv/lib").glob("python*/site-packages"))
(packages / "active.pth").write_text("\\n".join(folders))
"""

_BUILD = """
load("@rules_python//python:defs.bzl", "py_runtime", "py_runtime_pair")

py_runtime(name = "runtime", interpreter_path = "{interpreter}", python_version = "PY3")

py_runtime_pair(name = "runtimes", py3_runtime = ":runtime")

toolchain(name = "toolchain", toolchain = ":runtimes", toolchain_type = "@bazel_tools//tools/python:toolchain_type")
"""

def _python_environment(context):
    python = context.which("python3")
    if not python:
        fail("python3 is not on PATH. Activate the environment that has this project's requirements.")
    result = context.execute([python, "-c", _CREATE], timeout = 120)
    if result.return_code:
        fail("Cannot use {}: {}\nActivate another environment.".format(python, result.stderr))
    context.file("BUILD", _BUILD.format(interpreter = str(context.path("venv/bin")) + "/python"))

python_environment = repository_rule(_python_environment, environ = ["PATH"], local = True)
