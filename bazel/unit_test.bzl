"""Runs a folder of tests/unit with pytest."""

load("@rules_python//python:defs.bzl", "py_test")

def unit_test(name, deps, helpers = []):
    """Declares the test target of one folder.

    Args:
        name: The folder's name followed by `_test`.
        deps: The libraries that the tests use.
        helpers: The files outside of the folder that they import or read.
    """
    folder = "tests/unit/" + name[:-len("_test")]
    py_test(
        name = name,
        size = "medium",
        timeout = "long",
        srcs = ["bazel/run_pytest.py"],
        main = "bazel/run_pytest.py",
        args = [folder],
        data = native.glob([folder + "/**"], exclude = ["**/__pycache__/**"]) + helpers,
        legacy_create_init = False,
        deps = deps + [":test_support"],
    )
