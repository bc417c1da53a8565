"""Where do the handwritten digits lie that come with the package, and how are they split?

Alpaydin, E. and Kaynak, C. (1998), "Optical Recognition of Handwritten Digits", UCI Machine Learning
Repository, https://doi.org/10.24432/C50P49, licensed CC BY 4.0; `digits.txt` beside the file says more.
"""

from __future__ import annotations

import gzip
import importlib.resources
import os
import pathlib
import tempfile

import numpy as np

from tfdist_ext._src.base import operating_system

MAX_PIXEL = 16
NUM_IMAGES = {"train": 1_437, "test": 360}
_TEST_EVERY = 5


def read_digits() -> tuple[np.ndarray, np.ndarray]:
    """Reads the file that is shipped with the package.

    Returns:
        Images, uint8 `[1797, 8, 8, 1]` from 0 to 16, and labels, int64 `[1797]`, in the order of the source.
    """
    compressed = importlib.resources.files(__package__).joinpath("digits.csv.gz").read_bytes()
    lines = gzip.decompress(compressed).decode("ascii").splitlines()
    table = np.loadtxt(lines, delimiter=",", dtype=np.uint8)
    return table[:, :64].reshape(-1, 8, 8, 1), table[:, 64].astype(np.int64)


def rows_of_split(labels: np.ndarray, split: str) -> np.ndarray:
    """Says which rows of the source a split has; pure.

    With the rows sorted by digit (each digit's in the order of the source), every fifth goes to `test`. So
    each digit is in both splits in the same proportion. The source does not say who wrote an image: the same
    13 people are in both splits.

    Args:
        labels: All labels, in the order of the source.
        split: `"train"` or `"test"`.

    Returns:
        Row numbers in ascending order.

    Raises:
        ValueError: There is no such split.

    Example:
        >>> rows_of_split(np.array([1, 0, 0, 1, 0, 1]), "test")
        array([1, 5])
    """
    if split not in NUM_IMAGES:
        raise ValueError(f"Argument `split` must be 'train' or 'test'; received {split!r}.")
    by_digit = np.argsort(labels, kind="stable")
    test = np.sort(by_digit[::_TEST_EVERY])
    return test if split == "test" else np.setdiff1d(by_digit, test)


def cache_directory() -> pathlib.Path:
    """Makes the folder in which data sets are prepared when the user names none.

    It is no folder under the user's home, which on a cluster may be small, slow or read-only, and it holds
    nothing that could not be made again in a second.

    Returns:
        A folder that only this user can write.

    Raises:
        PermissionError: Somebody else owns the folder of that name.
    """
    if not operating_system.IS_POSIX:  # Windows has a temporary directory for each user.
        return pathlib.Path(tempfile.gettempdir(), "tfdist_ext")
    directory = pathlib.Path(tempfile.gettempdir(), f"tfdist_ext-{os.getuid()}")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    found = directory.lstat()
    # Anybody can make a folder, or a link, of this name in /tmp before us.
    if directory.is_symlink() or found.st_uid != os.getuid() or found.st_mode & 0o022:
        raise PermissionError(
            f"{directory} is not a directory private to this user. Remove it, or pass `data_dir`."
        )
    return directory
