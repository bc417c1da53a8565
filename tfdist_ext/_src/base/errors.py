"""Implements `tfdist_ext.errors`."""

from __future__ import annotations


class TfdistError(Exception):
    """Base of every error that tfdist_ext raises about the state of a job."""

    # Keras replaces an exception that crosses a layer by one made of its text alone, unless it finds this mark.
    _keras_call_info_injected = True


class ClusterSpecError(TfdistError, ValueError):
    """TF_CONFIG, or the cluster resolver, describes no usable cluster."""


class ConfigurationMismatchError(TfdistError, RuntimeError):
    """Two tasks of one job have different settings or state, which would silently change the result.

    Attributes:
        field: Name of the setting that differs, for instance `"keras_version"`.
        tasks: The two task names, for instance `("worker:0", "worker:1")`.
        values: The two values, in the order of `tasks`.
    """

    def __init__(self, message: str, *, field: str = "", tasks: tuple = (), values: tuple = ()):
        super().__init__(message)
        self.field = field
        self.tasks = tuple(tasks)
        self.values = tuple(values)


class AuthenticationError(TfdistError, RuntimeError):
    """The cluster secret is wrong, or a connection requires one and none is set."""


class StartupTimeoutError(TfdistError, TimeoutError):
    """Timed out waiting for the tasks of the cluster to start.

    Attributes:
        missing: Names and addresses of the absent tasks, `("worker:1 at 127.0.0.1:2222", ...)`.
        waited_seconds: Seconds waited.
    """

    def __init__(self, message: str, *, missing: tuple = (), waited_seconds: float = 0.0):
        super().__init__(message)
        self.missing = tuple(missing)
        self.waited_seconds = waited_seconds


class CollectiveError(TfdistError, RuntimeError):
    """A collective operation could not be completed.

    Attributes:
        task: The task that the error is about, for instance `"worker:1"`.
        collective: Name of the operation that was waiting, for instance `"gradients/3"`.
        step: Training step at which it happened, counted since this start of the program; None outside training.
        waited_seconds: Seconds this task had waited.
    """

    def __init__(
        self,
        message: str,
        *,
        task: str = "",
        collective: str = "",
        step: int | None = None,
        waited_seconds: float = 0.0,
    ):
        super().__init__(message)
        self.task = task
        self.collective = collective
        self.step = step
        self.waited_seconds = waited_seconds


class PeerLostError(CollectiveError):
    """Another task died, left, or stopped answering while this one needed it."""


class CollectiveTimeoutError(CollectiveError, TimeoutError):
    """Timed out waiting for a collective, although every task is alive."""


class SignatureMismatchError(CollectiveError):
    """Two tasks entered the same collective with different tensors or in a different order."""


class PeerInputError(CollectiveError):
    """Another task's input failed, or it left the loop, while this task still needed its examples."""


class ParameterServerLostError(TfdistError, RuntimeError):
    """A parameter server died or timed out. Its variables are lost: restart the job from a checkpoint.

    Attributes:
        task: The ps, for instance `"ps:0"`.
        step: Number of updates applied before, or None outside training.
    """

    def __init__(self, message: str, *, task: str = "", step: int | None = None):
        super().__init__(message)
        self.task = task
        self.step = step


class WorkersLostError(TfdistError, RuntimeError):
    """Too few workers remain, or a worker failed repeatedly, and the wait for it timed out.

    Attributes:
        tasks: The workers that are missing, `("worker:1 at 127.0.0.1:2222", ...)`.
        step: Number of updates applied before, or None outside training.
    """

    def __init__(self, message: str, *, tasks: tuple = (), step: int | None = None):
        super().__init__(message)
        self.tasks = tuple(tasks)
        self.step = step


class TaskFailedError(TfdistError, RuntimeError):
    """A task of a job that was started from Python has failed, and its restarts are used up.

    Attributes:
        exit_code: Exit code of the first task to fail, or 128 + the signal number if a signal ended it.
        task: That task, for instance `"worker:1"`. Only `notebook_launcher` sets it.
    """

    def __init__(self, message: str, *, exit_code: int = 1, task: str = ""):
        super().__init__(message)
        self.exit_code = exit_code
        self.task = task


class CheckpointError(TfdistError, RuntimeError):
    """A checkpoint could not be written, read or used. Existing checkpoints are not affected.

    Attributes:
        path: The file or directory that the error is about.
    """

    def __init__(self, message: str, *, path: str = ""):
        super().__init__(message)
        self.path = path


class CheckpointCorruptError(CheckpointError):
    """A checkpoint file is truncated or damaged."""


class CheckpointIncompleteError(CheckpointError):
    """State that is required for an exact resume cannot be saved."""


class CheckpointMismatchError(CheckpointError):
    """A checkpoint is intact, but its names, shapes or format do not match the program."""


class UnsupportedReleaseError(TfdistError, RuntimeError):
    """A patched TensorFlow or Keras function has a different signature in the installed release."""


class TPUStepError(TfdistError, NotImplementedError):
    """A step cannot run on a TPU. The message has the cause, the line if it is known, and a remedy."""


class TPUUnavailableError(TfdistError, RuntimeError):
    """The requested TPU is unavailable. The message includes a remedy.

    Attributes:
        tpu: Its name or address.
    """

    def __init__(self, message: str, *, tpu: str = ""):
        super().__init__(message)
        self.tpu = tpu


# Tracebacks show the path from which users import these. The launcher recognizes some errors by it.
for _kind in list(vars().values()):
    if isinstance(_kind, type) and issubclass(_kind, TfdistError):
        _kind.__module__ = "tfdist_ext.errors"
