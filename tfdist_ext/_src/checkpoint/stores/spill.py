"""Where do checkpoints wait on this machine until they are stored?"""

from __future__ import annotations

import hashlib
import os
import secrets
import shutil
import stat
import tempfile

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.base.errors import CheckpointError
from tfdist_ext._src.cluster import environment

_FETCHED = "fetched-"


def own_spill(url: str) -> str:
    """Makes the folder of this machine for a URL, which nobody else may write to.

    Args:
        url: Place of the checkpoints.

    Returns:
        Its path.

    Raises:
        CheckpointError: It is somebody else's.
    """
    operating_system.require_posix("Using checkpoints at a URL")
    base = environment.variable(environment.SPILL) or os.path.join(
        tempfile.gettempdir(), f"tfdist_ext-spill-{os.getuid()}"
    )
    path = os.path.join(base, hashlib.sha256(url.encode()).hexdigest()[:16])
    os.makedirs(path, mode=0o700, exist_ok=True)
    for folder in (base, path):
        found = os.lstat(folder)
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
            raise CheckpointError(
                f"{folder} is owned by another user, who could modify the checkpoints in it. Set "
                f"{environment.SPILL} to a directory that you own.",
                path=folder,
            )
    return path


def fetched_folder(spill: str) -> str:
    """Returns a folder for what one reader fetches: others have their own, also those of this process."""
    return os.path.join(spill, f"{_FETCHED}{os.getpid()}-{secrets.token_hex(4)}")


def forget_what_the_dead_fetched(spill: str) -> None:
    """Removes the folders of processes that are gone."""
    for name in os.listdir(spill) if os.path.isdir(spill) else ():
        if name.startswith(_FETCHED) and not _lives(int(name.removeprefix(_FETCHED).partition("-")[0])):
            shutil.rmtree(os.path.join(spill, name), ignore_errors=True)


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        return True
    return True
