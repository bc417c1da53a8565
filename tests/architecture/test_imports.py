"""BUILD agrees with the imports. `lint-imports` checks the order of the layers."""

import ast
import functools
import graphlib
import pathlib

ROOT = pathlib.Path(__file__).parents[2]
PACKAGE = ROOT / "tfdist_ext"


def targets_of(rule):
    """Yields the arguments of each target of a rule in BUILD, as syntax trees."""
    for statement in ast.parse((ROOT / "BUILD").read_text()).body:
        if statement.value.func.id == rule:
            yield {keyword.arg: keyword.value for keyword in statement.value.keywords}


def read_build():
    """Reads each py_library of the package: name to (its files, deps)."""
    libraries = {}
    for arguments in targets_of("py_library"):
        sources = arguments["srcs"]
        patterns = ast.literal_eval(sources.args[0] if isinstance(sources, ast.Call) else sources)
        files = {path for pattern in patterns for path in ROOT.glob(pattern)}
        for keyword in sources.keywords if isinstance(sources, ast.Call) else ():
            if keyword.arg == "exclude":
                files -= {path for pattern in ast.literal_eval(keyword.value) for path in ROOT.glob(pattern)}
        deps = ast.literal_eval(arguments["deps"]) if "deps" in arguments else []
        libraries[ast.literal_eval(arguments["name"])] = (files, {dep.removeprefix(":") for dep in deps})
    return libraries


LIBRARIES = read_build()
FILES = {name: files for name, (files, _) in LIBRARIES.items()}


@functools.cache
def library_of(module):
    """Finds the library of a dotted name, or of the module that the name is in."""
    parts = module.split(".")
    for length in range(len(parts), 0, -1):
        path = ROOT.joinpath(*parts[:length])
        for candidate in (path.with_suffix(".py"), path / "__init__.py"):
            for name, files in FILES.items():
                if candidate in files:
                    return name
    raise AssertionError(f"no library of BUILD has {module}")


@functools.cache
def import_statements(path):
    """Returns all import statements of a file, which is parsed once."""
    return [
        node
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Import | ast.ImportFrom)
    ]


def imports_of(path, package="tfdist_ext"):
    """Lists the modules of ours that a file imports, also inside functions and for type checkers."""
    for node in import_statements(path):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        else:
            assert not node.level, f"{path}:{node.lineno} has a relative import"
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        yield from (name for name in names if name.split(".")[0] == package)


def test_every_module_is_in_exactly_one_library():
    modules = set(PACKAGE.rglob("*.py"))
    listed = [path for files in FILES.values() for path in files]
    assert sorted(listed) == sorted(modules)


def test_the_libraries_the_test_targets_and_the_folders_of_tests_are_the_layers():
    layers = {path.parent.name for path in PACKAGE.glob("_src/*/*.py")}
    assert set(LIBRARIES) == {*layers, "tfdist_ext"}
    targets = {ast.literal_eval(arguments["name"]) for arguments in targets_of("unit_test")}
    assert targets == {f"{layer}_test" for layer in layers}
    folders = {path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/*/**/*.py")}
    assert folders == {*layers, "architecture", "conformance", "docs", "stored_data", "support"}


def test_deps_are_the_imports():
    used = {
        name: {library_of(module) for path in files for module in imports_of(path)} - {name}
        for name, files in FILES.items()
    }
    assert used == {name: deps for name, (_, deps) in LIBRARIES.items()}


def test_public_modules_define_nothing():
    for path in FILES["tfdist_ext"]:
        nodes = ast.walk(ast.parse(path.read_text()))
        assert not [
            node for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef | ast.Lambda)
        ], path


def module_of(path):
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def test_modules_have_no_import_cycle():
    modules = {module_of(path): path for path in PACKAGE.rglob("*.py")}

    def module_with(name):
        while name not in modules:
            name = name.rpartition(".")[0]
        return name

    graph = {}
    for name, path in modules.items():
        found = {module_with(imported) for imported in imports_of(path)} - {name}
        # A folder that hands on names of its files is no file of its own.
        graph[name] = {one for one in found if modules[one].name != "__init__.py"}
    graphlib.TopologicalSorter(graph).prepare()


def test_the_folders_of_the_checkpoint_package_have_no_import_cycle():
    root = PACKAGE / "_src/checkpoint"
    folders = {path.parent.name for path in root.glob("*/*.py")}
    graph = {
        folder: {
            parts[3]
            for path in (root / folder).glob("*.py")
            for parts in (name.split(".") for name in imports_of(path))
            if parts[2] == "checkpoint" and parts[3] in folders - {folder}
        }
        for folder in folders
    }
    assert graph["format"] == set() and "format" in graph["state"]
    graphlib.TopologicalSorter(graph).prepare()
