"""The generated pictures in `docs/images`. Each has a module of its name with a function `write(path)`."""

NAMES = (
    "layers.svg",
    "roles.svg",
    "synchronous-step.svg",
    "update-policies.svg",
    "sharded-table.svg",
    # Creates logical devices, so it precedes the other picture that runs TensorFlow.
    "placed-model.svg",
    "checkpoint.svg",
    "run-report.png",
)
