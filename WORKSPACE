# For Bazel 4, which then downloads nothing. Bazel 7 and later read MODULE.bazel.
workspace(name = "tfdist_ext_workspace")

load("//:bazel/built_in_rules.bzl", "built_in_rules", "no_coverage_tools")
load("//:bazel/python_environment.bzl", "python_environment")

built_in_rules(name = "rules_python")

# Bazel loads these three for every Python test, although none uses them.
built_in_rules(name = "rules_cc")

built_in_rules(name = "rules_java")

no_coverage_tools(name = "remote_coverage_tools")

python_environment(name = "python_environment")

register_toolchains("@python_environment//:toolchain")
