"""How does this process run operations on the tasks of a cluster?"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import re
import warnings
from collections.abc import Callable, Iterator

import tensorflow as tf
from tensorflow.python import pywrap_tfe
from tensorflow.python.eager import context as eager_context
from tensorflow.python.eager import executor as eager_executor
from tensorflow.python.eager import remote as eager_remote
from tensorflow.python.framework import constant_op
from tensorflow.python.framework import function as framework_function
from tensorflow.python.ops import script_ops

from tfdist_ext._src.base import errors, process_exit
from tfdist_ext._src.base.compat import c_api, local_job, patches

_REMOTE = re.compile("/job:(ps|worker)/")


def connect_to_cluster(cluster_spec, protocol: str, filters: dict[str, list[str]], port: int = 0) -> None:
    """Connects this process, the chief, to its workers and parameter servers.

    Args:
        cluster_spec: `tf.train.ClusterSpec`.
        protocol: For instance "grpc".
        filters: For each job the job prefixes that its tasks may see.
        port: The port of this process's server, if it is not that of its address.
    """
    device_filters = tf.config.experimental.ClusterDeviceFilters()
    for job, visible in filters.items():
        for index in range(cluster_spec.num_tasks(job)):
            device_filters.set_device_filters(job, index, visible)
    with _sending_functions_named_by_content():
        if port:  # TensorFlow's `connect_to_cluster` builds this definition too, but cannot set its port.
            server_def = tf.train.ServerDef(
                cluster=cluster_spec.as_cluster_def(),
                job_name="chief",
                protocol=protocol,
                port=port,
                default_session_config=eager_context.context().config,
                cluster_device_filters=device_filters._as_cluster_device_filters(),
            )
            server_def.default_session_config.experimental.collective_group_leader = (
                "/job:ps/replica:0/task:0"
            )
            eager_context.set_server_def(server_def)
        else:
            eager_remote.connect_to_cluster(
                cluster_spec, job_name="chief", protocol=protocol, cluster_device_filters=device_filters
            )
        eager_context.set_server_def_retries(3)
        eager_context.ensure_initialized()
        _let_threads_run_while_functions_are_sent()
        _let_threads_run_while_constants_are_sent()


def connect_as_local_job(
    cluster_spec: tf.train.ClusterSpec, filters: dict[str, list[str]], max_tasks: int
) -> None:
    """Connects like `connect_to_cluster`, but this process keeps its job name and all that it has created.

    Args:
        cluster_spec: The cluster, including `LOCAL_JOB`.
        filters: For each job, the devices that its tasks may see.
        max_tasks: The size to which `update_cluster` may grow a job. Filters cannot be added later.
    """
    server_def = tf.train.ServerDef(
        cluster=cluster_spec.as_cluster_def(),
        job_name=local_job.LOCAL_JOB,
        protocol="grpc",
        default_session_config=eager_context.context().config,
    )
    for job, visible in filters.items():
        tasks = server_def.cluster_device_filters.jobs.add(name=job).tasks
        for index in range(max_tasks):
            tasks[index].device_filters.extend(visible)
    local_job.start_local_server(server_def)
    server_def.ClearField("cluster_device_filters")
    server_def.default_session_config.experimental.disable_thread_spinning = (
        True  # The tasks share their cores.
    )
    # Tasks that join through an update receive the functions that were traced earlier.
    update_cluster(server_def, {})
    _let_threads_run_while_functions_are_sent()
    _let_threads_run_while_constants_are_sent()


@contextlib.contextmanager
def _sending_functions_named_by_content() -> Iterator[None]:
    """Has the tasks that are connected meanwhile know the functions of old kinds that this process has already.

    A function is sent to the tasks when its name is new here. The loops of `tf.nn.ctc_loss` have the same names in
    every model: of one that was trained before there was a cluster they would not be sent again.
    """
    context = eager_context.context()
    has_begun = context._context_handle is not None
    names = [tf.compat.as_str(name) for name in context.list_function_names()] if has_begun else []
    kept = [context.get_function_def(name) for name in names if not name.startswith("__")]
    for definition in kept:
        while context.has_function(definition.signature.name):
            context.remove_function(definition.signature.name)
    try:
        yield
    finally:
        for definition in kept:
            context.add_function_def(definition)


# TensorFlow waits for the answers of the tasks to which it sends something. In two places it holds the interpreter's
# lock meanwhile, so that beside one stopped task no thread of Python runs, not even the one that cuts its connections.
def _let_threads_run_while_functions_are_sent() -> None:
    """Sends new functions to the tasks, and has them forget old ones, without the interpreter's lock."""
    try:
        library = c_api.load()
    except errors.UnsupportedReleaseError as error:
        warnings.warn(str(error), stacklevel=1)
        return
    add, remove = library.TFE_ContextAddFunction, library.TFE_ContextRemoveFunction
    context = eager_context.context()

    def call(function, argument) -> None:
        status = ctypes.c_void_p(library.TF_NewStatus())
        try:
            function(c_api.address_in_capsule(context._handle), argument, status)
            if code := library.TF_GetCode(status):
                message = library.TF_Message(status).decode(errors="replace")
                raise tf.compat.v1.errors.exception_type_from_error_code(code)(None, None, message)
        finally:
            library.TF_DeleteStatus(status)

    def add_c_function(c_func) -> None:
        # pybind11 keeps the address of its C++ object right after the header of the Python object.
        call(add, ctypes.c_void_p.from_address(id(c_func) + object.__basicsize__))

    patches.check(eager_context.Context, "add_c_function")
    patches.check(eager_context.Context, "remove_function")
    context.add_c_function = add_c_function
    context.remove_function = lambda name: call(remove, tf.compat.as_bytes(name))
    _keep_functions_named_by_content()
    # When the interpreter has ended there is no thread that could cut connections, and nobody to forget for.
    process_exit.register(
        process_exit.Stage.STOP_WORK, lambda: setattr(context, "remove_function", lambda name: None)
    )


@functools.cache
def _keep_functions_named_by_content() -> None:
    """Keeps TensorFlow 1 functions, such as the loops of `tf.nn.ctc_loss`, registered after their model is freed.

    They are named by their content, so two models share a name, and a task might remove the function of a freed model
    just after it received that of a new one. Every function of the process is sent to the tasks, so this includes
    models of no strategy. It costs the memory of one definition for each distinct function.
    """
    patches.replace(framework_function._DefinedFunctionDeleter, "__del__", lambda original: lambda self: None)


@functools.cache
def _let_threads_run_while_constants_are_sent() -> None:
    """Makes each constant of a task here, and sends it by an operation, which gives the interpreter's lock away."""

    def making_them_here(original):
        def convert_to_eager_tensor(value, ctx, dtype=None):
            if isinstance(value, tf.Tensor) or not _REMOTE.match(ctx.device_name or ""):
                return original(value, ctx, dtype)
            with tf.device(None):
                here = original(value, ctx, dtype)
            return tf.raw_ops.Identity(input=here)

        return convert_to_eager_tensor

    patches.replace(constant_op, "convert_to_eager_tensor", making_them_here)


def whole_server_def():
    """Returns a copy of the description of the cluster this process is connected to."""
    server_def = eager_context.get_server_def()
    copy = type(server_def)()
    copy.CopyFrom(server_def)
    return copy


def update_cluster(server_def, absent: dict[str, set[int]]) -> None:
    """Connects to the tasks of `server_def` that are there, dropping the absent ones.

    TensorFlow waits, with a lock on its caches, for what the executor that threads share has begun, for instance for a
    worker to delete a tensor; whoever makes a constant meanwhile waits for the caches with the interpreter's lock. So
    that is waited for before, without either lock.

    Args:
        server_def: What `whole_server_def` returned after connecting.
        absent: For each job the indices of tasks that are not there now.
    """
    present = type(server_def)()
    present.CopyFrom(server_def)
    for job in present.cluster.job:
        for index in absent.get(job.name, ()):
            job.tasks.pop(index, None)
    shared = eager_context.context().executor
    with contextlib.suppress(tf.errors.OpError):
        shared.wait()
    shared.clear_error()
    with own_executor():
        eager_context.context().update_server_def(present)
    if present.job_name == local_job.LOCAL_JOB:
        local_job.unlist_remote_devices()


def is_context_initialized() -> bool:
    """Returns True once the process has run a TensorFlow operation."""
    return eager_context.context()._initialized


def synchronous_executor():
    """Returns an executor whose remote calls block the calling thread, and no other."""
    return eager_executor.new_executor(enable_async=False)


class _Lent(eager_executor.Executor):
    """An executor that this thread had before, and that other threads may share."""

    def wait(self):
        """Does not wait, as TensorFlow would when this object is deleted: a task that hangs would keep everybody."""


@contextlib.contextmanager
def executing_on(executor) -> Iterator[None]:
    """Lets this thread's operations go through `executor`, and waits for nobody else's."""
    context = eager_context.context()
    context.ensure_initialized()
    before = _Lent(pywrap_tfe.TFE_ContextGetExecutorForThread(context._handle))
    context.executor = executor
    try:
        yield
    finally:
        context.executor = before


def detached_executor() -> eager_executor.Executor:
    """Returns an executor for remote calls that last until this process ends them. Its `wait` raises their errors.

    `tf.random.set_seed` and `clear_session` wait for the current executor of every thread, and hold the interpreter's
    lock meanwhile. A call on this executor returns at once, so a thread can switch back and then wait unnoticed.
    """
    return eager_executor.new_executor(enable_async=True, enable_streaming_enqueue=False)


def forget_error() -> None:
    """Clears the error of this thread's executor, which the next operations would fail with otherwise."""
    eager_context.context().executor.clear_error()


def register_python_function(token: str, function: Callable) -> None:
    """Lets `tf.raw_ops.PyFunc(token=token)` on a device of this process call `function` of NumPy values.

    `tf.numpy_function` draws tokens that no other process can know. TensorFlow keeps a weak reference only: the
    caller must hold the function.
    """
    script_ops._py_funcs._funcs[token] = function


@contextlib.contextmanager
def own_executor() -> Iterator[None]:
    """Runs the eager ops of this thread apart from those of other threads.

    In the executor that threads share by default, the error of a dead task surfaces in calls to tasks that live.
    """
    executor = eager_executor.new_executor(enable_async=False)
    try:
        with executing_on(executor):
            yield
    finally:
        # An executor that is deleted with an error prints it.
        executor.clear_error()
