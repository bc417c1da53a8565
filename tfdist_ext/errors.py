"""Exceptions that report the state of a running job.

Every class here is a state of a running job, not a programming mistake: a wrong argument is a plain
`ValueError` or `TypeError`. The classes carry the facts as attributes, so that a supervisor need not
read the message.
"""

from tfdist_ext._src.base.errors import (
    AuthenticationError,
    CheckpointCorruptError,
    CheckpointError,
    CheckpointIncompleteError,
    CheckpointMismatchError,
    ClusterSpecError,
    CollectiveError,
    CollectiveTimeoutError,
    ConfigurationMismatchError,
    ParameterServerLostError,
    PeerInputError,
    PeerLostError,
    SignatureMismatchError,
    StartupTimeoutError,
    TaskFailedError,
    TfdistError,
    TPUStepError,
    TPUUnavailableError,
    UnsupportedReleaseError,
    WorkersLostError,
)

__all__ = [
    "AuthenticationError",
    "CheckpointCorruptError",
    "CheckpointError",
    "CheckpointIncompleteError",
    "CheckpointMismatchError",
    "ClusterSpecError",
    "CollectiveError",
    "CollectiveTimeoutError",
    "ConfigurationMismatchError",
    "ParameterServerLostError",
    "PeerInputError",
    "PeerLostError",
    "SignatureMismatchError",
    "StartupTimeoutError",
    "TPUStepError",
    "TPUUnavailableError",
    "TaskFailedError",
    "TfdistError",
    "UnsupportedReleaseError",
    "WorkersLostError",
]
