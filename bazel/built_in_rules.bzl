"""Offers the rules that are built into Bazel 4 under the names of the repositories that replaced them."""

_RULES = {
    "cc": ["cc_binary", "cc_import", "cc_library", "cc_test", "cc_toolchain", "cc_toolchain_suite"],
    "java": ["java_binary", "java_import", "java_library", "java_runtime", "java_toolchain"],
    "python": ["py_binary", "py_library", "py_runtime", "py_test"],
}

_FORWARD = """
def {0}(**arguments):
    native.{0}(**arguments)
"""

_RUNTIME_PAIR = """
load("@bazel_tools//tools/python:toolchain.bzl", _py_runtime_pair = "py_runtime_pair")

py_runtime_pair = _py_runtime_pair
"""

def _built_in_rules(context):
    language = context.name[len("rules_"):]
    definitions = [_RUNTIME_PAIR] if language == "python" else []
    definitions += [_FORWARD.format(rule) for rule in _RULES[language]]
    context.file(language + "/BUILD")
    context.file(language + "/defs.bzl", "".join(definitions))

built_in_rules = repository_rule(_built_in_rules)

def _no_coverage_tools(context):
    names = ["coverage_report_generator", "lcov_merger"]
    target = 'sh_binary(name = "{}", srcs = ["fail.sh"], visibility = ["//visibility:public"])\n'
    context.file("fail.sh", "#!/bin/sh\necho 'Coverage requires Bazel 7 or later.' >&2\nexit 1\n")
    context.file("BUILD", "".join([target.format(name) for name in names]))

no_coverage_tools = repository_rule(_no_coverage_tools)
