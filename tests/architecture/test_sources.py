"""Rules about every source file of the package that no linter knows."""

import ast
import functools
import inspect
import pathlib
import pkgutil
import re

import pytest

PACKAGE = pathlib.Path(__file__).parents[2] / "tfdist_ext/_src"
MODULES = {str(path.relative_to(PACKAGE)): path for path in sorted(PACKAGE.rglob("*.py"))}
PRIVATE = ("tensorflow.python", "tensorflow.core", "tensorflow.__internal__", "tensorflow._api", "keras.src")
RUNS_CODE = {"pickle", "cPickle", "_pickle", "dill", "cloudpickle", "joblib", "marshal", "shelve"}


@functools.cache
def nodes_of(tree):
    """Returns all nodes of a tree. Every rule visits them, so they are listed once."""
    return list(ast.walk(tree))


def imports_and_names(tree):
    """Yields every imported module and every dotted name, written out through the file's import aliases."""
    aliases = {}
    for node in nodes_of(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                aliases[alias.asname or alias.name.split(".")[0]] = (
                    alias.name if alias.asname else alias.name.split(".")[0]
                )
                yield alias.name, node.lineno
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                aliases[alias.asname or alias.name] = f"{node.module}.{alias.name}"
                yield f"{node.module}.{alias.name}", node.lineno
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute):
            parts = [node.attr]
            value = node.value
            while isinstance(value, ast.Attribute):
                parts.append(value.attr)
                value = value.value
            if isinstance(value, ast.Name):
                yield ".".join([aliases.get(value.id, value.id), *reversed(parts)]), node.lineno


def texts(tree):
    """Yields the strings of a module that are no docstrings: names for importlib or getattr."""
    docstrings = {
        id(node.value)
        for node in nodes_of(tree)
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    }
    for node in nodes_of(tree):
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
            yield node.value, node.lineno


def is_self(node):
    """Whether an expression is the object whose class is being defined."""
    if isinstance(node, ast.Call):
        return isinstance(node.func, ast.Name) and node.func.id == "super"
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def foreign_private_attributes(tree):
    """Yields private attributes of objects that neither the class nor the file has made."""
    own = {node.name for node in nodes_of(tree) if isinstance(node, (ast.FunctionDef, ast.ClassDef))}
    own |= {
        node.attr
        for node in nodes_of(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and is_self(node.value)
    }
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute) and re.match(r"_[^_]", node.attr):
            if not is_self(node.value) and node.attr not in own:
                yield node.attr, node.lineno


# Attributes that objects of Python, NumPy, TensorFlow, Keras, PyTorch and of users may have or lack. What objects of
# this package have is in `contracts.py`, and asked for by its class.
OF_OTHERS = frozenset(
    """
    __array__ __file__ __get__ __module__ __name__ __set__ __version__ _embeddings _iterations _value
    batch_sampler default_generator generator sampler
    cluster_spec config device
    distribute_strategy dtype environment experimental_replication_mode get_concrete_function graph inputs iterations
    message metrics momentum name numpy operations optimizer overwrite_with_gradient path pos ps1 python_function
    quantization_mode rpc_layer rule sched_getaffinity shape state state_dict stateful stop_training
    structured_input_signature structured_outputs train_function trainable_variables variables wrapped_value
    """.split()
)


@pytest.fixture(scope="module")
def violations():
    """Returns a function that lists where a rule is broken; a rule returns (text, line) pairs for a syntax tree."""
    trees = {name: ast.parse(path.read_text()) for name, path in MODULES.items()}
    assert trees

    def find(rule, exempt=()):
        checked = [name for name in trees if not name.startswith(exempt)]
        return [f"{name}:{line}: {text}" for name in checked for text, line in rule(trees[name])]

    yield find
    nodes_of.cache_clear()


def test_private_names_of_tensorflow_and_keras_only_in_compat(violations):
    def rule(tree):
        return [found for found in (*imports_and_names(tree), *texts(tree)) if found[0].startswith(PRIVATE)]

    assert violations(rule, exempt="base/compat/") == []


def test_private_attributes_of_other_objects_only_in_compat(violations):
    def rule(tree):
        # These functions of `os` and `sys` are documented despite their names.
        public = ("_exit", "_current_exceptions", "_current_frames", "_getframe")
        return [found for found in foreign_private_attributes(tree) if found[0] not in public]

    # Python has no public way to run the exit handlers, or to act before it waits for threads.
    of_python = re.compile(r"base/process_exit\.py:\d+: (_run_exitfuncs|_register_atexit)")
    assert [line for line in violations(rule, exempt="base/compat/") if not of_python.fullmatch(line)] == []


# These, the tunnel's proxy and a host's bootstrap are programs of their own, which cannot import the package.
FORK_PROGRAMS = ("tools/launch/forks/proxy.py", "tools/launch/forks/task_server.py")


def test_one_module_owns_the_end_of_the_process(violations):
    names = re.compile(r"atexit(\..*)?|(os\.)?_exit|(sys\.)?(excepthook|last_(value|exc|type|traceback))")

    def rule(tree):
        return [found for found in (*imports_and_names(tree), *texts(tree)) if names.fullmatch(found[0])]

    for code in ("import atexit", "from os import _exit", "sys.excepthook = f", "'last_value' in vars(sys)"):
        assert rule(ast.parse(code))
    assert (
        violations(rule, exempt=("base/process_exit.py", "cluster/security/tunnel_proxy.py", *FORK_PROGRAMS))
        == []
    )


def test_attributes_of_this_package_are_not_looked_up_by_string(violations):
    def rule(tree):
        for node in nodes_of(tree):
            match node:
                case ast.Call(
                    func=ast.Name(id="getattr" | "hasattr" | "setattr" | "delattr"),
                    args=[_, ast.Constant(value=name), *_],
                ) if name not in OF_OTHERS:
                    yield name, node.lineno

    assert violations(rule, exempt="base/compat/") == []


def test_shared_code_knows_no_kind_of_storage(violations):
    shared = ("parameter_server/", "step/", "synchronous/gradients/", "synchronous/steps/")
    kinds = re.compile(
        r"tfdist_ext\._src\.(sharding\.(storage\.\w+\.|dynamic\.table\.table_of)"
        r"|synchronous\.(sharded_variable|fully_sharded|tables|tensor_parallel))"
    )

    def rule(tree):
        return [found for found in imports_and_names(tree) if kinds.match(found[0])]

    assert violations(rule)
    assert [line for line in violations(rule) if line.startswith(shared)] == []


def test_nothing_deserializes_code(violations):
    def rule(tree):
        yield from (found for found in imports_and_names(tree) if found[0].split(".")[0] in RUNS_CODE)
        for node in nodes_of(tree):
            if isinstance(node, ast.keyword) and node.arg == "allow_pickle" and node.value.value is not False:
                yield node.arg, node.lineno

    # `notebook_launcher` exchanges a call and its result with its own child processes, through a private directory.
    allowed = re.compile(
        r"tools/launch/notebook/transfer\.py:\d+: (pickle(\.Unpickler)?|cloudpickle(\.Pickler)?)"
    )
    assert [line for line in violations(rule) if not allowed.fullmatch(line)] == []


def test_only_the_notebook_launcher_imports_the_module_that_unpickles(violations):
    def rule(tree):
        return [found for found in imports_and_names(tree) if "launch.notebook.transfer" in found[0]]

    assert violations(rule, exempt="tools/launch/notebook/") == []
    assert violations(rule)


def test_the_environment_is_read_in_one_file(violations):
    def rule(tree):
        names = ("os.environ", "os.getenv", "os.putenv")
        return [found for found in imports_and_names(tree) if found[0].startswith(names)]

    assert (
        violations(
            rule, exempt=("cluster/environment.py", "tools/launch/environments/bootstrap.py", *FORK_PROGRAMS)
        )
        == []
    )
    assert violations(rule)


def test_nothing_uses_functions_that_the_python_of_conda_lacks(violations):
    """It is built against an old glibc and old kernel headers. The names are those that conda-forge's 3.11 lacks."""
    missing = (
        "os.memfd_create", "os.MFD_", "os.pidfd_open", "os.P_PIDFD", "os.copy_file_range", "os.RWF_",
        "signal.pidfd_send_signal", "socket.TCP_NOTSENT_LOWAT", "socket.SO_INCOMING_CPU", "socket.IPPROTO_MPTCP",
        "select.EPOLLEXCLUSIVE", "mmap.MADV_FREE", "fcntl.F_SEAL_", "fcntl.F_ADD_SEALS", "fcntl.F_GET_SEALS",
    )  # fmt: skip

    def rule(tree):
        return [found for found in imports_and_names(tree) if found[0].startswith(missing)]

    assert rule(ast.parse("import os\nos.memfd_create('a')"))
    assert violations(rule) == []


def test_the_check_sees_attributes_of_others():
    code = "class A:\n  def f(self, b):\n    self._x = b._y\n    return b._x"
    assert list(foreign_private_attributes(ast.parse(code))) == [("_y", 3)]


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("import tensorflow as tf\ntf.__internal__.x()", "tensorflow.__internal__"),
        ("from tensorflow.python.distribute import values", "tensorflow.python.distribute.values"),
        ("from keras import src\nsrc.x", "keras.src"),
        ("from os import environ as e\ne.get('x')", "os.environ"),
    ],
)
def test_the_checks_see_through_aliases(code, expected):
    assert any(text.startswith(expected) for text, _ in imports_and_names(ast.parse(code)))


def test_only_the_executor_of_a_resume_assigns_the_training_state(violations):
    def rule(tree):
        for node in nodes_of(tree):
            is_assigned = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
            if is_assigned and ast.unparse(node.value) in ("state", "self._state", "self.state"):
                yield node.attr, node.lineno

    found = violations(rule)
    files = {line.partition(":")[0] for line in found if line.startswith(("checkpoint/", "tools/scripts/"))}
    # The callback and the manager record the progress of training.
    assert files == {
        f"checkpoint/{name}.py"
        for name in ("resume/executor", "resume/fit_start", "keras_callback", "manager")
    }


def test_the_names_in_strings_exist(violations):
    """A hook on a module that does not exist, or that only imports its names, would never run."""

    def rule(tree):
        for text, line in texts(tree):
            is_message = not re.fullmatch(r"(\s*\w+(\.\w+)+)+", text)
            for name in re.findall(r"\btfdist_ext(?:\.\w+)+", text):
                try:
                    value = pkgutil.resolve_name(name)
                except (AttributeError, ImportError):
                    yield name, line
                    continue
                if inspect.ismodule(value) and not is_message and "._src." not in name:
                    yield name, line

    for text in ("tfdist_ext.checkpoint", "tfdist_ext._src.launch.train", "Use `tfdist_ext.data.missing`."):
        assert list(rule(ast.parse(f"call({text!r})")))
    # It gives the errors their public module.
    assert violations(rule, exempt="base/errors.py") == []


def test_no_module_finds_the_root_by_its_own_depth(violations):
    above = re.compile(r"dirname\(os\.path\.dirname\(__file__|\(__file__\)\.parent(s|\.parent)")

    def rule(tree):
        for node in nodes_of(tree):
            match node:
                case ast.Attribute(attr="parents" | "parent") | ast.Call(func=ast.Attribute(attr="dirname")):
                    if above.search(text := ast.unparse(node)):
                        yield text, node.lineno

    assert {line.partition(":")[0] for line in violations(rule)} == {"base/package.py"}
