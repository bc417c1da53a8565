"""Compiles the emulator once for each version of its sources and of TensorFlow."""

import fcntl
import hashlib
import importlib.metadata
import os
import pathlib
import platform
import shutil
import subprocess

SOURCES = pathlib.Path(__file__).parent / "native"
# The emulator relies on private symbols and data layouts of this release.
_TENSORFLOW_RELEASE = "2.22"
_FLAGS = ("-std=c++17", "-O1", "-w", "-shared", "-fPIC", "-DNDEBUG", "-DEIGEN_MAX_ALIGN_BYTES=64")
_LIBRARIES = ("-l:libtensorflow_framework.so.2", "-l:libtensorflow_cc.so.2")
_BUILD_SECONDS = 900


def why_not() -> str | None:
    """Returns the prerequisite that this machine lacks, or None."""
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        return "The GPU emulator needs Linux on x86-64."
    for other in ("tensorflow-cpu", "tensorflow-tpu"):
        if _version(other):
            return (
                f"The GPU emulator needs the GPU kernels of the `tensorflow` wheel, but {other} is installed."
            )
    version = _version("tensorflow")
    if not version.startswith(f"{_TENSORFLOW_RELEASE}."):
        return f"The GPU emulator needs TensorFlow {_TENSORFLOW_RELEASE}; found {version or 'none'}."
    if not shutil.which("g++"):
        return "The GPU emulator needs a C++ compiler: install g++."
    return None


def library() -> pathlib.Path:
    """Returns the path of the shared library. One process builds it if it is missing, and the others wait."""
    if reason := why_not():
        raise RuntimeError(reason)
    digest = hashlib.sha256(" ".join([_version("tensorflow"), *_FLAGS]).encode())
    for source in sorted(SOURCES.iterdir()):
        digest.update(source.read_bytes())
    cache = pathlib.Path(os.environ.get("XDG_CACHE_HOME") or pathlib.Path.home() / ".cache")
    path = cache / "tfdist_ext" / "gpu_emulator" / f"{digest.hexdigest()[:16]}.so"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path.with_suffix(".lock"), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not path.exists():
                _compile(path.with_suffix(".partial"))
                path.with_suffix(".partial").replace(path)
    return path


def _compile(output: pathlib.Path) -> None:
    folder = importlib.metadata.distribution("tensorflow").locate_file("tensorflow")
    command = ["g++", *_FLAGS, f"-I{folder}/include", SOURCES / "emulator.cc", f"-L{folder}", *_LIBRARIES]
    done = subprocess.run([*command, "-o", output], capture_output=True, text=True, timeout=_BUILD_SECONDS)
    if done.returncode:
        raise RuntimeError(f"The GPU emulator did not compile:\n{done.stderr[:8000]}")


def _version(distribution: str) -> str:
    try:
        return importlib.metadata.version(distribution)
    except importlib.metadata.PackageNotFoundError:
        return ""
