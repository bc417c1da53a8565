"""Redirects the calls that TensorFlow's libraries make to a function of libc. Other libraries are not affected."""

from __future__ import annotations

import ctypes
import mmap
import os

import numpy as np
import tensorflow as tf

# gRPC is linked into the first one up to TensorFlow 2.21, and into the second one from 2.22.
_LIBRARIES = ("libtensorflow_cc.so.2", "libtensorflow_framework.so.2")
# The structures of a little-endian, 64-bit ELF file, from <elf.h>.
_MAGIC = b"\x7fELF\x02\x01"
_SECTION = np.dtype(
    {
        "names": ["type", "offset", "size", "link", "info"],
        "formats": ["<u4", "<u8", "<u8", "<u4", "<u4"],
        "offsets": [4, 24, 32, 40, 44],
        "itemsize": 64,
    }
)
_SYMBOL = np.dtype(
    {"names": ["name", "section"], "formats": ["<u4", "<u2"], "offsets": [0, 6], "itemsize": 24}
)
_RELOCATION = np.dtype([("address", "<u8"), ("type", "<u4"), ("symbol", "<u4"), ("addend", "<i8")])
_SHT_RELA, _SHT_DYNSYM = 4, 11


def redirect_native_import(name: str, address: int) -> None:
    """Makes TensorFlow call the function at `address` instead of libc's `name`, until the process ends.

    Raises:
        OSError: This build of TensorFlow does not import the function in the expected way.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    slots = [slot for library in _LIBRARIES for slot in _slots(library, name)]
    if not slots:
        raise OSError(f"this build of TensorFlow does not import `{name}`")
    for slot in slots:
        page = ctypes.c_void_p(slot - slot % mmap.PAGESIZE)
        if libc.mprotect(page, mmap.PAGESIZE, mmap.PROT_READ | mmap.PROT_WRITE):
            raise OSError(f"TensorFlow's imports cannot be changed: {os.strerror(ctypes.get_errno())}")
        ctypes.c_void_p.from_address(slot).value = address


def _slots(library: str, name: str) -> list[int]:
    """Returns the addresses at which the procedure linkage table of a library looks up an imported function."""
    path = os.path.join(tf.sysconfig.get_lib(), library)
    file = np.memmap(path, np.uint8, "r")
    if bytes(file[: len(_MAGIC)]) != _MAGIC:
        raise OSError(f"{path} is not a 64-bit ELF file")
    start, count = int(file[40:48].view("<u8")[0]), int(file[60:62].view("<u2")[0])
    sections = np.frombuffer(file, _SECTION, count, start)

    def table(section: np.void, dtype: np.dtype) -> np.ndarray:
        return np.frombuffer(file, dtype, int(section["size"]) // dtype.itemsize, int(section["offset"]))

    (of_symbols,) = sections[sections["type"] == _SHT_DYNSYM]
    symbols, names = table(of_symbols, _SYMBOL), table(sections[of_symbols["link"]], np.dtype(np.uint8))
    imported = np.flatnonzero(symbols["section"] == 0)
    for position, letter in enumerate(name.encode() + b"\0"):
        imported = imported[names[symbols["name"][imported] + position] == letter]
    # The handle of a library points to its `link_map`, which starts with its load address.
    base = ctypes.c_size_t.from_address(ctypes.CDLL(path)._handle).value
    # Only the relocations of the linkage table name a section in `info`.
    return [
        base + int(address)
        for section in sections[(sections["type"] == _SHT_RELA) & (sections["info"] != 0)]
        for symbol in imported
        for address in table(section, _RELOCATION)["address"][table(section, _RELOCATION)["symbol"] == symbol]
    ]
