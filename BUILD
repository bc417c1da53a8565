# Who may import whom: one py_library per folder of tfdist_ext, those below first.
# tests/architecture compares every `deps` with the imports that the folder really makes.

load("@rules_python//python:defs.bzl", "py_binary", "py_library", "py_test")
load("//:bazel/unit_test.bzl", "unit_test")

# Importing any module runs tfdist_ext/__init__.py, so only the targets that include it are public.
package(default_visibility = ["//visibility:private"])

py_library(
    name = "base",
    srcs = [
        "tfdist_ext/after_import.py",
        "tfdist_ext/builds.py",
        "tfdist_ext/contracts.py",
        "tfdist_ext/daemon_threads.py",
        "tfdist_ext/errors.py",
        "tfdist_ext/events.py",
        "tfdist_ext/format_versions.py",
        "tfdist_ext/graph_times.py",
        "tfdist_ext/graph_walk.py",
        "tfdist_ext/html_page.py",
        "tfdist_ext/input_limits.py",
        "tfdist_ext/json_input.py",
        "tfdist_ext/keras_import.py",
        "tfdist_ext/lazy.py",
        "tfdist_ext/operating_system.py",
        "tfdist_ext/process_exit.py",
        "tfdist_ext/releases.py",
        "tfdist_ext/strict_json.py",
        "tfdist_ext/task_comparison.py",
    ],
)

py_library(
    name = "update_policies",
    srcs = glob(["tfdist_ext/update_policies/**/*.py"]),
    deps = [":base"],
)

py_library(
    name = "compat",
    srcs = glob(["tfdist_ext/compat/**/*.py"]),
    deps = [":base"],
)

py_library(
    name = "placement",
    srcs = glob(["tfdist_ext/placement/**/*.py"]),
    deps = [
        ":base",
        ":compat",
    ],
)

py_library(
    name = "step_analysis",
    srcs = glob(["tfdist_ext/step_analysis/**/*.py"]),
    deps = [
        ":base",
        ":compat",
    ],
)

py_library(
    name = "data",
    srcs = glob(["tfdist_ext/data/**/*.py"]),
    data = glob([
        "tfdist_ext/data/*.csv.gz",
        "tfdist_ext/data/*.npz",
        "tfdist_ext/data/*.txt",
    ], allow_empty = True),
    deps = [
        ":base",
        ":compat",
        ":step_analysis",
        ":update_policies",
    ],
)

py_library(
    name = "cluster",
    srcs = glob(["tfdist_ext/cluster/**/*.py"]),
    deps = [
        ":base",
        ":compat",
        ":data",
        ":update_policies",
    ],
)

py_library(
    name = "sharding",
    srcs = glob(["tfdist_ext/sharding/**/*.py"]),
    deps = [
        ":cluster",
        ":collectives",
        ":compat",
        ":step_analysis",
    ],
)

py_library(
    name = "loop",
    srcs = glob(["tfdist_ext/loop/**/*.py"]),
    deps = [
        ":base",
        ":compat",
    ],
)

py_library(
    name = "step",
    srcs = glob(["tfdist_ext/step/**/*.py"]),
    deps = [
        ":base",
        ":compat",
        ":step_analysis",
    ],
)

py_library(
    name = "step_check",
    srcs = glob(["tfdist_ext/step_check/**/*.py"]),
    deps = [
        ":cluster",
        ":compat",
        ":data",
        ":keras_seams",
        ":sharding",
        ":step",
        ":step_analysis",
    ],
)

py_library(
    name = "keras_seams",
    srcs = glob(["tfdist_ext/keras_seams/**/*.py"]),
    deps = [
        ":base",
        ":compat",
        ":data",
        ":loop",
        ":sharding",
        ":step",
        ":step_analysis",
    ],
)

py_library(
    name = "transport",
    srcs = glob(["tfdist_ext/transport/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
    ],
)

py_library(
    name = "checkpoint",
    srcs = glob(["tfdist_ext/checkpoint/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":compat",
        ":data",
        ":keras_seams",
        ":loop",
        ":sharding",
        ":transport",
    ],
)

py_library(
    name = "testing",
    srcs = glob(["tfdist_ext/testing/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":local_launch",
        ":update_policies",
    ],
)

py_library(
    name = "batch",
    srcs = glob(["tfdist_ext/batch/**/*.py"]),
    deps = [
        ":compat",
        ":keras_seams",
        ":step",
        ":step_analysis",
    ],
)

py_library(
    name = "collectives",
    srcs = glob(["tfdist_ext/collectives/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":compat",
        ":transport",
    ],
)

py_library(
    name = "run_records",
    srcs = glob(["tfdist_ext/run_records/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
    ],
)

py_library(
    name = "elastic",
    srcs = glob(["tfdist_ext/elastic/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":collectives",
        ":run_records",
        ":transport",
    ],
)

py_library(
    name = "parameter_server",
    srcs = glob(["tfdist_ext/parameter_server/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":compat",
        ":data",
        ":elastic",
        ":keras_seams",
        ":loop",
        ":optimizers",
        ":placement",
        ":run_records",
        ":sharding",
        ":step",
        ":step_analysis",
        ":step_check",
        ":update_policies",
    ],
)

py_library(
    name = "synchronous",
    srcs = glob(["tfdist_ext/synchronous/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":compat",
        ":data",
        ":elastic",
        ":keras_seams",
        ":loop",
        ":placement",
        ":run_records",
        ":sharding",
        ":step",
        ":step_analysis",
        ":step_check",
    ],
)

py_library(
    name = "diagnostics",
    srcs = glob(["tfdist_ext/diagnostics/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":compat",
        ":keras_seams",
        ":parameter_server",
        ":run_records",
        ":step_check",
        ":update_policies",
    ],
)

py_library(
    name = "layers",
    srcs = glob(["tfdist_ext/layers/**/*.py"]),
    deps = [
        ":base",
        ":collectives",
        ":compat",
        ":keras_seams",
        ":sharding",
        ":step",
        ":step_analysis",
        ":step_check",
        ":synchronous",
    ],
)

py_library(
    name = "optimizers",
    srcs = glob(["tfdist_ext/optimizers/**/*.py"]),
    deps = [
        ":compat",
        ":sharding",
    ],
)

py_library(
    name = "memory",
    srcs = glob(["tfdist_ext/memory/**/*.py"]),
    deps = [
        ":base",
        ":compat",
        ":layers",
        ":sharding",
        ":synchronous",
    ],
)

py_library(
    name = "strategies",
    srcs = glob(["tfdist_ext/strategies/**/*.py"]),
    deps = [
        ":base",
        ":cluster",
        ":parameter_server",
        ":synchronous",
        ":tpu",
    ],
)

py_library(
    name = "tpu",
    srcs = glob(["tfdist_ext/tpu/**/*.py"]),
    deps = [
        ":base",
        ":compat",
        ":data",
        ":keras_seams",
        ":loop",
        ":sharding",
        ":step",
        ":step_analysis",
        ":step_check",
        ":synchronous",
    ],
)

py_library(
    name = "scripts",
    srcs = glob(["tfdist_ext/scripts/**/*.py"]),
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":compat",
        ":data",
        ":keras_seams",
        ":loop",
        ":strategies",
        ":synchronous",
        ":tpu",
        ":update_policies",
    ],
)

py_library(
    name = "experimental",
    srcs = glob(["tfdist_ext/experimental/**/*.py"]),
    deps = [
        ":base",
        ":strategies",
    ],
)

# The part of launch/ that `tfdist_ext.notebook_launcher` needs. The rest imports the top of the package.
py_library(
    name = "local_launch",
    srcs = glob([
        "tfdist_ext/launch/__init__.py",
        "tfdist_ext/launch/forks/*.py",
        "tfdist_ext/launch/local_job.py",
        "tfdist_ext/launch/lone_training.py",
        "tfdist_ext/launch/notebook/*.py",
        "tfdist_ext/launch/plan.py",
        "tfdist_ext/launch/supervision/*.py",
        "tfdist_ext/launch/tuning/__init__.py",
        "tfdist_ext/launch/tuning/host.py",
        "tfdist_ext/launch/tuning/settings.py",
    ]),
    deps = [
        ":base",
        ":cluster",
        ":compat",
    ],
)

# The names at the top of the package, loaded when they are first used.
py_library(
    name = "tfdist_ext",
    srcs = [
        "tfdist_ext/__init__.py",
        "tfdist_ext/cluster_resolver.py",
        "tfdist_ext/coordinator.py",
    ],
    data = ["tfdist_ext/py.typed"],
    visibility = ["//visibility:public"],
    deps = [
        ":base",
        ":batch",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":data",
        ":diagnostics",
        ":elastic",
        ":experimental",
        ":layers",
        ":local_launch",
        ":memory",
        ":optimizers",
        ":placement",
        ":run_records",
        ":sharding",
        ":strategies",
        ":synchronous",
        ":testing",
        ":transport",
        ":update_policies",
    ],
)

py_library(
    name = "launch",
    srcs = glob(["tfdist_ext/launch/**/*.py"], exclude = [
        "tfdist_ext/launch/__init__.py",
        "tfdist_ext/launch/forks/*.py",
        "tfdist_ext/launch/local_job.py",
        "tfdist_ext/launch/lone_training.py",
        "tfdist_ext/launch/notebook/*.py",
        "tfdist_ext/launch/plan.py",
        "tfdist_ext/launch/supervision/*.py",
        "tfdist_ext/launch/tuning/__init__.py",
        "tfdist_ext/launch/tuning/host.py",
        "tfdist_ext/launch/tuning/settings.py",
    ]),
    visibility = ["//visibility:public"],
    deps = [
        ":base",
        ":checkpoint",
        ":cluster",
        ":collectives",
        ":compat",
        ":data",
        ":diagnostics",
        ":keras_seams",
        ":local_launch",
        ":run_records",
        ":scripts",
        ":strategies",
        ":tfdist_ext",
        ":update_policies",
    ],
)

py_binary(
    name = "tfdist-ext",
    srcs = ["bazel/run_command.py"],
    legacy_create_init = False,
    main = "bazel/run_command.py",
    visibility = ["//visibility:public"],
    deps = [":launch"],
)

# The fixtures of all tests, and the least with which `import tfdist_ext` works.
py_library(
    name = "test_support",
    testonly = True,
    srcs = [
        "conftest.py",
        "tests/__init__.py",
        "tests/durations.py",
        "tests/fake_time.py",
        "tests/four_devices.py",
        "tests/shards.py",
        "tests/tiers.py",
        "tests/timeouts.py",
        "tests/unit/__init__.py",
        "tfdist_ext/__init__.py",
        "tfdist_ext/launch/forks/fork_server.py",
    ] + glob(["tests/preloaded/**/*.py"]),
    data = ["pyproject.toml"],
    deps = [
        ":base",
        ":cluster",
        ":run_records",
    ],
)

py_test(
    name = "sandbox_test",
    size = "small",
    srcs = ["bazel/sandbox_test.py"],
    legacy_create_init = False,
    deps = [":test_support"],
)

unit_test(
    name = "checkpoint_test",
    helpers = glob([
        "tests/compatibility/__init__.py",
        "tests/compatibility/golden/**",
        "tests/compatibility/test_golden_checkpoints.py",
        "tests/single_host/__init__.py",
        "tests/single_host/conftest.py",
    ]),
    deps = [":launch"],
)

unit_test(
    name = "cluster_test",
    deps = [":launch"],
)

unit_test(
    name = "collectives_test",
    deps = [":collectives"],
)

unit_test(
    name = "compat_test",
    deps = [
        ":cluster",
        ":compat",
        ":loop",
    ],
)

unit_test(
    name = "data_test",
    deps = [
        ":checkpoint",
        ":data",
        ":parameter_server",
        ":synchronous",
    ],
)

unit_test(
    name = "diagnostics_test",
    deps = [":launch"],
)

unit_test(
    name = "elastic_test",
    deps = [":elastic"],
)

unit_test(
    name = "keras_seams_test",
    helpers = [
        "tests/one_device.py",
        "tests/single_host/__init__.py",
        "tests/single_host/optimizer_arguments.py",
        "tests/single_host/oracle.py",
    ],
    deps = [":tfdist_ext"],
)

unit_test(
    name = "loop_test",
    deps = [":tfdist_ext"],
)

unit_test(
    name = "parameter_server_test",
    helpers = ["tests/unit/elastic/test_eviction.py"],
    deps = [":parameter_server"],
)

unit_test(
    name = "placement_test",
    deps = [":placement"],
)

unit_test(
    name = "run_records_test",
    deps = [":run_records"],
)

unit_test(
    name = "scripts_test",
    deps = [":launch"],
)

unit_test(
    name = "sharding_test",
    deps = [
        ":layers",
        ":optimizers",
        ":sharding",
        ":strategies",
    ],
)

unit_test(
    name = "step_test",
    deps = [":step"],
)

unit_test(
    name = "step_analysis_test",
    deps = [
        ":batch",
        ":step_analysis",
    ],
)

unit_test(
    name = "strategies_test",
    deps = [":strategies"],
)

unit_test(
    name = "synchronous_test",
    deps = [":strategies"],
)

unit_test(
    name = "testing_test",
    deps = [":testing"],
)

unit_test(
    name = "transport_test",
    deps = [":transport"],
)

unit_test(
    name = "update_policies_test",
    helpers = ["benchmarks/ledger_simulation.py"],
    deps = [
        ":testing",
        ":update_policies",
    ],
)
