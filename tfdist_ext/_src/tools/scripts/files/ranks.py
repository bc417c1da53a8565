"""Tells a file that belongs to one worker from one that each worker names after its own clock."""

from __future__ import annotations

import filecmp
import functools
import glob
import gzip
import hashlib
import os
import pathlib
import re
import sys
import tarfile
import zipfile
import zlib
from typing import Any

from tfdist_ext._src.tools.scripts.files import call_sites, paths
from tfdist_ext._src.tools.scripts.files.times import TIME, without_times

_CHUNK_BYTES = 1 << 20
_SOURCES = re.compile(
    rb"""TF_CONFIG|\.task_id\b|\.task\.index\b|worker_index|data_shard_id|Get_rank"""
    rb"""|(cluster|group|specification|resolve\(\))\.rank\b|["'](\w*RANK|SLURM_(PROC|NODE|LOCAL)ID|JOB_COMPLETION_INDEX)["']"""
)


def is_read_by_script(rank: int) -> bool:
    """Returns whether the script gets this worker's rank as an argument, or has code that asks for it."""
    is_argument = re.search(rf"--[\w-]*(rank|(worker|task).(id|index))[= ]{rank}(?!\S)", " ".join(sys.argv))
    return bool(is_argument) or _is_read(len(sys.modules))


@functools.lru_cache(maxsize=1)
def _is_read(num_modules: int) -> bool:
    return any(map(_mentions_rank, call_sites.user_files()))


@functools.cache
def _mentions_rank(file: str) -> bool:
    try:
        return bool(_SOURCES.search(re.sub(rb"(?m)^\s*#.*", b"", pathlib.Path(file).read_bytes())))
    except OSError:
        return False


def on_leader(pattern: str, rank: int) -> list[str]:
    """Returns what the leader would name a path if one number in it is the rank, counted from zero or one."""
    return [
        pattern[: found.start()] + str(int(found[0]) - rank).zfill(width) + pattern[found.end() :]
        for found in re.finditer(r"(?<!\d)\d{1,9}(?!\d)", pattern)
        if int(found[0]) - rank in (0, 1)
        for width in {1, len(found[0])}
    ]


def would_be_lost(path: str, private: str, rank: int) -> bool:
    """Returns whether a private file is named after a rank, and no real file has its content."""
    pattern = without_times(path)
    if not any(map(glob.glob, on_leader(pattern, rank))):
        return False
    if pattern != glob.escape(path):
        return not glob.glob(pattern)
    return not (os.path.isfile(path) and filecmp.cmp(path, private, shallow=False))


def has_other_content(path: str, substitute: str, start: int) -> bool:
    """Returns whether the leader's file lacks what this worker has written from an offset, other than times."""
    if not (os.path.isfile(path) and os.path.isfile(substitute)) or paths.is_open(substitute):
        return False
    with open(path, "rb") as real, open(substitute, "rb") as own:
        real.seek(start)
        own.seek(start)
        while chunk := own.read(_CHUNK_BYTES):
            if chunk != (expected := real.read(len(chunk))):
                if TIME.sub("", chunk.decode("latin-1")) != TIME.sub("", expected.decode("latin-1")):
                    return not _are_equal_archives(path, substitute)
    return False


def _are_equal_archives(one: str, other: str) -> bool:
    """Compares two archives by what they contain, because their headers hold times."""

    def contents(path: str) -> object:
        if one.endswith((".npz", ".zip")):
            with zipfile.ZipFile(path) as archive:
                return [(x.filename, x.CRC) for x in archive.infolist()]
        if one.endswith((".tar", ".tar.bz2", ".tar.gz", ".tar.xz", ".tgz")):
            with tarfile.open(path) as tar:
                return [(x.name, x.isfile() and _digest(tar.extractfile(x))) for x in tar]
        with gzip.open(path) as file:
            return _digest(file)

    try:
        return contents(one) == contents(other)
    except (OSError, EOFError, tarfile.TarError, zipfile.BadZipFile, zlib.error):
        return False


def _digest(file: Any) -> bytes:
    return hashlib.file_digest(file, "blake2b").digest()


def is_in_name(path: str, rank: int) -> bool:
    """Returns whether the name of a file, or that of its directory, has the rank that the script reads."""
    name = without_times(os.sep.join(path.split(os.sep)[-2:]))
    return bool(re.search(rf"(?<!\d)0*{rank}(?!\d)", name)) and is_read_by_script(rank)
