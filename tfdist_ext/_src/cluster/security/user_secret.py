"""Provides the cluster secret of loopback tasks that were given none, from a key file that only their user can read."""

from __future__ import annotations

import contextlib
import os
import pathlib
import secrets
import tempfile

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster import environment

_KEY_BYTES = 32


def read() -> str:
    """Returns the same secret in all processes of this user, and creates its file on first use.

    Raises:
        AuthenticationError: No directory can hold a private file.
    """
    problems = []
    # A container's user often has no writable home directory.
    for directory in (_state_directory, _temporary_directory):
        try:
            return _key(directory() / "loopback-key").hex()
        except (OSError, RuntimeError) as error:
            problems.append(str(error))
    raise errors.AuthenticationError(
        f"Workers on one host need a private key file to keep other users out: {'; '.join(problems)}. Set "
        f"XDG_STATE_HOME to a private, writable directory, or give every task the same {environment.CLUSTER_SECRET}."
    )


def _state_directory() -> pathlib.Path:
    state = environment.variable("XDG_STATE_HOME") or pathlib.Path.home() / ".local/state"
    return pathlib.Path(state, "tfdist-ext")


def _temporary_directory() -> pathlib.Path:
    return pathlib.Path(tempfile.gettempdir(), f"tfdist-ext-{os.geteuid()}")


def _key(path: pathlib.Path) -> bytes:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if path.parent.lstat().st_uid != os.geteuid():
        raise PermissionError(f"{path.parent} belongs to another user")
    if not path.exists():
        # The link makes the complete file appear at once, and only one of several concurrent tasks succeeds.
        with tempfile.NamedTemporaryFile(dir=path.parent) as new, contextlib.suppress(FileExistsError):
            new.write(secrets.token_bytes(_KEY_BYTES))
            new.flush()
            os.fsync(new.fileno())
            os.link(new.name, path)
    with path.open("rb") as file:
        status, key = os.fstat(file.fileno()), file.read(_KEY_BYTES + 1)
    if status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise PermissionError(f"other users have access to {path}")
    if len(key) != _KEY_BYTES:
        raise OSError(f"{path} is damaged")
    return key
