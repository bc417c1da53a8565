"""Runs the tests of a layer with pytest."""

load("@rules_python//python:defs.bzl", "py_test")

def unit_test(name):
    """Declares a target for the `quick` and `ci` tests of a layer that lack the mark `processes`.

    Args:
        name: The layer's name followed by `_test`.
    """
    py_test(
        name = name,
        size = "medium",
        timeout = "eternal",
        srcs = ["bazel/run_pytest.py"],
        main = "bazel/run_pytest.py",
        args = ["tests/" + name[:-len("_test")], "--tier=quick", "--tier=ci", "-m", "'not processes'"],
        data = [":test_files"],
        legacy_create_init = False,
        deps = [":tfdist_ext"],
    )
