# One py_library per layer of tfdist_ext/_src, the lowest first. tests/architecture compares `deps` with the imports.

load("@rules_python//python:defs.bzl", "py_binary", "py_library", "py_test")
load("//:bazel/unit_test.bzl", "unit_test")

# Importing any module runs tfdist_ext/__init__.py, so only the targets that include it are public.
package(default_visibility = ["//visibility:private"])

py_library(
    name = "base",
    srcs = glob(["tfdist_ext/_src/base/**/*.py"]),
)

py_library(
    name = "cluster",
    srcs = glob(["tfdist_ext/_src/cluster/**/*.py"]),
    deps = [":base"],
)

py_library(
    name = "placement",
    srcs = glob(["tfdist_ext/_src/placement/**/*.py"]),
    deps = [":base"],
)

py_library(
    name = "collectives",
    srcs = glob(["tfdist_ext/_src/collectives/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
    ],
)

py_library(
    name = "sharding",
    srcs = glob(["tfdist_ext/_src/sharding/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":collectives",
    ],
)

py_library(
    name = "step",
    srcs = glob(["tfdist_ext/_src/step/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":sharding",
    ],
)

py_library(
    name = "data",
    srcs = glob(["tfdist_ext/_src/data/**/*.py"]),
    data = glob(["tfdist_ext/_src/data/digits.*"], exclude = ["**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":step",
    ],
)

py_library(
    name = "checkpoint",
    srcs = glob(["tfdist_ext/_src/checkpoint/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":collectives",
        ":data",
        ":sharding",
        ":step",
    ],
)

py_library(
    name = "synchronous",
    srcs = glob(["tfdist_ext/_src/synchronous/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":data",
        ":placement",
        ":sharding",
        ":step",
    ],
)

py_library(
    name = "parameter_server",
    srcs = glob(["tfdist_ext/_src/parameter_server/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":data",
        ":placement",
        ":sharding",
        ":step",
    ],
)

py_library(
    name = "layers",
    srcs = glob(["tfdist_ext/_src/layers/**/*.py"]),
    deps = [
        ":base",
        ":collectives",
        ":sharding",
        ":step",
        ":synchronous",
    ],
)

py_library(
    name = "tools",
    srcs = glob(["tfdist_ext/_src/tools/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":data",
        ":layers",
        ":parameter_server",
        ":sharding",
        ":step",
        ":synchronous",
    ],
)

# The public modules.
py_library(
    name = "tfdist_ext",
    srcs = glob(["tfdist_ext/**/*.py"], exclude = ["tfdist_ext/_src/*/**/*.py"]),
    data = ["tfdist_ext/py.typed"],
    visibility = ["//visibility:public"],
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":data",
        ":layers",
        ":parameter_server",
        ":placement",
        ":sharding",
        ":step",
        ":synchronous",
        ":tools",
    ],
)

alias(
    name = "launch",
    actual = ":tfdist_ext",
    visibility = ["//visibility:public"],
)

py_binary(
    name = "tfdist-ext",
    srcs = ["bazel/run_command.py"],
    legacy_create_init = False,
    main = "bazel/run_command.py",
    visibility = ["//visibility:public"],
    deps = [":tfdist_ext"],
)

py_test(
    name = "sandbox_test",
    size = "small",
    srcs = [
        "bazel/sandbox_test.py",
        "tfdist_ext/__init__.py",
        "tfdist_ext/_src/__init__.py",
        "tfdist_ext/_src/tools/__init__.py",
        "tfdist_ext/_src/tools/keras_import.py",
        "tfdist_ext/_src/tools/startup.py",
    ],
    legacy_create_init = False,
    deps = [":cluster"],
)

# Tests share helpers across layers, and some compare the examples and the manual with the code.
filegroup(
    name = "test_files",
    testonly = True,
    srcs = glob([
        "*.md",
        "benchmarks/**/*.py",
        "conftest.py",
        "docs/**/*.md",
        "examples/**/*.py",
        "pyproject.toml",
        "tests/**",
    ], exclude = ["**/__pycache__/**"]),
)

unit_test(name = "base_test")

unit_test(name = "cluster_test")

unit_test(name = "placement_test")

unit_test(name = "collectives_test")

unit_test(name = "sharding_test")

unit_test(name = "step_test")

unit_test(name = "data_test")

unit_test(name = "checkpoint_test")

unit_test(name = "synchronous_test")

unit_test(name = "parameter_server_test")

unit_test(name = "layers_test")

unit_test(name = "tools_test")
