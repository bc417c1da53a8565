"""Asks Git which files of a directory are ignored."""

from __future__ import annotations

import os
import pathlib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Collection

_GIT_SECONDS = 120
_LISTING = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")


def has_own_rules(names: Collection[str]) -> bool:
    """Returns whether a subdirectory with these children needs its own call of `paths`."""
    return ".git" in names or (".gitignore" in names and not shutil.which("git"))


def paths(folder: pathlib.Path) -> set[str]:
    """Returns the topmost ignored paths, relative to a directory. Outside a repository, `.gitignore` still applies.

    Raises:
        ValueError: Git is needed and missing, or it fails.
    """
    top = next((one for one in (folder, *folder.parents) if (one / ".git").exists()), None)
    if not shutil.which("git"):
        if top or (folder / ".gitignore").exists():
            raise ValueError(f"--copy needs Git to find the ignored files of {folder}. Install git")
        return set()
    if top is None:
        with tempfile.TemporaryDirectory(prefix="tfdist_ext-") as empty:
            _git(folder, "init", "--quiet", "--bare", empty)
            output = _git(folder, f"--git-dir={empty}", "--work-tree=.", *_LISTING)
    else:
        # The repository may ignore the directory itself. Its other rules, such as `.env`, must still apply.
        inside = folder.relative_to(top)
        above = [re.sub(r"([\\*?\[ ])", r"\\\1", str(one)) for one in (inside, *inside.parents)[:-1]]
        output = _git(folder, *_LISTING, *(f"--exclude=!/{name}" for name in above))
    names = {os.path.normpath(os.fsdecode(name)) for name in output.split(b"\0") if name}
    # Git also lists a directory that only contains ignored files, followed by those. The script may write to it.
    return names - {str(parent) for name in names for parent in pathlib.PurePath(name).parents}


def _git(folder: pathlib.Path, *arguments: str) -> bytes:
    try:
        done = subprocess.run(
            ["git", *arguments],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_GIT_SECONDS,
        )
    except subprocess.TimeoutExpired:
        raise ValueError(f"--copy timed out while Git listed {folder}. Use a smaller directory") from None
    if done.returncode:
        reason = done.stderr.decode(errors="replace").strip()
        raise ValueError(f"--copy cannot find the ignored files of {folder}: {reason}")
    return done.stdout
