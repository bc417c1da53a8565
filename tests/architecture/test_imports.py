"""BUILD says who may import whom; the modules do exactly that."""

import ast
import functools
import graphlib
import pathlib
import re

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
        if "testonly" in arguments:
            continue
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


def test_every_folder_has_a_library_of_its_name():
    folders = {path.parent.name for path in PACKAGE.glob("*/*.py")}
    assert folders == set(LIBRARIES) - {"base", "local_launch", "tfdist_ext"}


def test_every_folder_of_unit_tests_has_a_test_target():
    folders = {path.relative_to(ROOT).parts[2] for path in ROOT.glob("tests/unit/**/test_*.py")}
    targets = {ast.literal_eval(arguments["name"]) for arguments in targets_of("unit_test")}
    assert targets == {f"{folder}_test" for folder in folders}


def files_named_in(tree):
    patterns = [node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)]
    return {path for pattern in patterns for path in ROOT.glob(pattern)}


def test_unit_tests_declare_the_helpers_that_they_import():
    (support,) = (arguments for arguments in targets_of("py_library") if "testonly" in arguments)
    for arguments in targets_of("unit_test"):
        name = ast.literal_eval(arguments["name"])
        own = set(ROOT.glob(f"tests/unit/{name.removesuffix('_test')}/**/*.py"))
        declared = (
            own | files_named_in(support["srcs"]) | files_named_in(arguments.get("helpers", ast.Pass()))
        )
        imported = [module.split(".") for path in own for module in imports_of(path, "tests")]
        # An import names either a module or one of its members.
        files = {ROOT.joinpath(*one).with_suffix(".py") for parts in imported for one in (parts, parts[:-1])}
        assert {path for path in files if path.exists()} - declared == set(), name


@functools.cache
def provided_by(library):
    return {library}.union(*map(provided_by, LIBRARIES[library][1]))


def test_unit_tests_declare_the_libraries_that_they_use():
    # `tfdist_ext.NAME` imports its module on first use.
    lazy = {name.rpartition(".")[2]: name for name in imports_of(PACKAGE / "__init__.py")}
    for arguments in targets_of("unit_test"):
        name = ast.literal_eval(arguments["name"])
        declared = set().union(*(provided_by(dep[1:]) for dep in ast.literal_eval(arguments["deps"])))
        for path in ROOT.glob(f"tests/unit/{name.removesuffix('_test')}/**/*.py"):
            called = re.findall(r"\btfdist_ext\.(\w+)\(", path.read_text())
            modules = [*imports_of(path), *(lazy[one] for one in called if one in lazy)]
            assert set(map(library_of, modules)) - declared <= {"base", "tfdist_ext"}, path


def test_the_graph_has_no_cycle():
    graphlib.TopologicalSorter({name: deps for name, (_, deps) in LIBRARIES.items()}).prepare()


def test_deps_are_the_imports():
    used = {
        name: {library_of(module) for path in files for module in imports_of(path)} - {name}
        for name, files in FILES.items()
    }
    assert used == {name: deps for name, (_, deps) in LIBRARIES.items()}


def test_base_imports_nothing_of_ours():
    assert LIBRARIES["base"][1] == set()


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
    root = PACKAGE / "checkpoint"
    folders = {path.parent.name for path in root.glob("*/*.py")}
    graph = {
        folder: {
            parts[2]
            for path in (root / folder).glob("*.py")
            for parts in (name.split(".") for name in imports_of(path))
            if parts[1] == "checkpoint" and parts[2] in folders - {folder}
        }
        for folder in folders
    }
    assert graph["format"] == set() and "format" in graph["state"]
    graphlib.TopologicalSorter(graph).prepare()
