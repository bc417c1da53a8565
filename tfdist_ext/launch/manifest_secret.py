"""Gives a Kubernetes job the same cluster secret each time that its manifest is generated.

The secret is an HMAC of the job's name under a random key that never leaves the user's machine. It reveals neither the
key nor the secret of another name.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import pathlib
import secrets
import tempfile

from tfdist_ext.cluster import environment

_KEY_BYTES = 32


def secret_of(name: str) -> tuple[str, str | None]:
    """Returns the secret of a job, and a warning if the next call will return a different one."""
    if given := environment.cluster_secret():
        if len(given) < environment.MIN_SECRET_LENGTH:
            raise ValueError(
                f"{environment.CLUSTER_SECRET} must have at least {environment.MIN_SECRET_LENGTH} characters; "
                "unset it, or generate one with `openssl rand -hex 32`"
            )
        return given, None
    try:
        return hmac.digest(_key(), name.encode(), "sha256").hex(), None
    except (OSError, RuntimeError) as error:
        return secrets.token_hex(_KEY_BYTES), (
            f"The next manifest will have a different secret, because its key cannot be stored: {error}. Set "
            f"XDG_STATE_HOME to a private, writable directory, or set {environment.CLUSTER_SECRET}."
        )


def _key() -> bytes:
    state = environment.variable("XDG_STATE_HOME") or pathlib.Path.home() / ".local/state"
    path = pathlib.Path(state, "tfdist-ext", "manifest-key")
    if not path.exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # The link makes the complete file appear at once, and only one of several concurrent commands succeeds.
        with tempfile.NamedTemporaryFile(dir=path.parent) as new, contextlib.suppress(FileExistsError):
            new.write(secrets.token_bytes(_KEY_BYTES))
            new.flush()
            os.fsync(new.fileno())
            os.link(new.name, path)
    key = path.read_bytes()
    if len(key) != _KEY_BYTES:
        raise ValueError(f"{path} is damaged; delete it to generate a new key")
    return key
