"""Defines `notebook_launcher`."""

from __future__ import annotations

import functools
import inspect
import numbers
import pathlib
import secrets
import tempfile
from collections.abc import Callable, Sequence
from typing import Any

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.plan import JobShape, check_tasks_of_host
from tfdist_ext._src.tools.launch.notebook import cell_job, failures, task, transfer

_NOT_INHERITED = (
    # A `ParameterServerStrategy` in the kernel sets these for its own process.
    "TF_ENABLE_EAGER_CLIENT_STREAMING_ENQUEUE",
    "TF_PS_DISABLE_ASYNC_EXECUTOR_GLOBALLY",
    # These describe a job that the caller may belong to.
    environment.ELASTIC,
    environment.ELASTIC_MODE_FILE,
    environment.LIVENESS_FILE,
)


def notebook_launcher(
    function: Callable[..., Any], args: Sequence[Any] = (), num_workers: int = 2, num_ps: int = 0
) -> Any:
    """Runs a function on a cluster of local processes, and returns the leader's result.

    Every task is a new process, so the caller may already have used TensorFlow. The function creates its strategy,
    model and datasets, as a script does under `tfdist-ext run`. The leader is the chief if there are parameter servers,
    and otherwise worker 0. Its output appears while it runs. If any task fails, all are stopped.

    The tasks receive copies of the arguments and of the globals that the function uses. When it returns, the leader's
    changes to callbacks, containers, arrays and variables are applied to yours. The tasks also inherit `sys.path`, the
    working directory, environment variables, the settings of `keras.config`, such as `floatx` and the dtype policy, and
    registered custom objects. If `keras.utils.set_random_seed` was called, every task starts from that seed.

    An interrupt sends SIGTERM to the tasks, so that a `fit` with checkpoints saves. They are killed after 30 seconds,
    or by a second interrupt.

    Runs on: any thread of a notebook or a script.

    Args:
        function: The function that every task calls.
        args: A tuple or list of its positional arguments.
        num_workers: The number of workers.
        num_ps: The number of parameter servers. If positive, a chief is added, and it alone continues past the
            constructor of `ParameterServerStrategy`.

    Returns:
        A copy of the leader's result, or None if it called `sys.exit(0)`. Keras models arrive without their strategy,
        a `History` without its model, and variables as NumPy arrays.

    Raises:
        TaskFailedError: A task failed, or the result cannot be transferred. The message includes the task's traceback.
        TypeError: The function uses a model, dataset, strategy or other object that cannot be sent to the tasks.
        ValueError: A number of tasks is invalid.
        RuntimeError: The caller is itself a task of `notebook_launcher`.
        KeyboardInterrupt: The call was interrupted, and the tasks have ended.

    Example:
        >>> history = tfdist_ext.notebook_launcher(train, args=(x, y), num_workers=2)  # doctest: +SKIP
    """
    operating_system.require_posix()
    _check_call(function, args)
    for name, number, least in (("num_workers", num_workers, 1), ("num_ps", num_ps, 0)):
        if not isinstance(number, numbers.Integral) or isinstance(number, bool) or number < least:
            raise ValueError(
                f"Argument `{name}` must be an integer of at least {least}; received {number!r}."
            )
    shape = JobShape(num_workers=int(num_workers), chief=bool(num_ps), num_ps=int(num_ps))
    check_tasks_of_host(shape.num_tasks)
    plan = functools.partial(LocalJob(_variables(), secrets.token_hex(32)).plan, shape)
    # Only this user can access the directory, which makes it safe to unpickle its files.
    with tempfile.TemporaryDirectory(prefix="tfdist_ext-notebook-") as path:
        directory = pathlib.Path(path)
        call = transfer.write_call(directory, function, args, has_ps=bool(num_ps))
        if failure := cell_job.run(task.command(directory), plan, directory):
            raise failures.root_cause(directory, *failure)
        transfer.apply_changes(directory, call)
        return transfer.read_result(directory, call.definitions)


def _check_call(function: Callable[..., Any], args: Sequence[Any]) -> None:
    if task.is_this_process:
        raise RuntimeError(
            "`notebook_launcher` cannot be called inside one of its tasks. Remove the call from the function, and from "
            "the top level of the modules that it uses."
        )
    if not callable(function):
        raise TypeError(
            f"Argument `function` must be callable; received `{type(function).__name__}`. Pass `train`, not `train()`."
        )
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError("Argument `function` must not be a generator or an `async` function.")
    if not isinstance(args, tuple | list):
        raise TypeError(
            f"Argument `args` must be a tuple or a list; received a `{type(args).__name__}`. For one argument, pass "
            "`args=(value,)`."
        )


def _variables() -> dict[str, str]:
    variables = {name: value for name, value in environment.inherited().items() if name not in _NOT_INHERITED}
    # The kernel's Matplotlib backend requires IPython, and its FORCE_COLOR would put escape codes into tracebacks.
    return {**variables, "MPLBACKEND": "agg", "PYTHON_COLORS": "0", "PYTHONIOENCODING": "utf-8"}
