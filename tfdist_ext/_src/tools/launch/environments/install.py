"""Installs a job's packages with uv, in the environment that `bootstrap.py` has created and that the agent runs in."""

from __future__ import annotations

import contextlib
import importlib
import os
import pathlib
import site
import sys
import sysconfig
import tempfile
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import file_locks
from tfdist_ext._src.cluster.host.tpu_chips import find_tpu
from tfdist_ext._src.tools.launch.environments import bootstrap
from tfdist_ext._src.tools.launch.environments.recipe import LOCK, TENSORFLOWS
from tfdist_ext._src.tools.launch.project import state

_FOLDER = pathlib.Path(sys.prefix).parent


def is_incomplete() -> bool:
    """Returns whether this process runs in an environment of `bootstrap.py` that lacks its packages."""
    return (_FOLDER / bootstrap.AGENT / "wheels").is_dir() and not _mark().exists()


def complete(
    unpack: Callable[[str], None],
    *,
    files: Sequence[str],
    versions: Mapping[str, str],
    extras: Mapping[str, Sequence[str]],
    settings: Mapping[str, Sequence[str]],
    variables: Mapping[str, str],
) -> None:
    """Installs the packages, unless another job does so first; see `Recipe` for the arguments.

    Args:
        unpack: Writes the snapshot to an empty directory, because a build may leave files in it.
        files: The files that declare the dependencies.
        versions: The launcher's versions.
        extras: The extras that the project asks of them.
        settings: The launcher's and the project's index settings.
        variables: The job's variables.

    Raises:
        ValueError: The installation has failed.
    """
    if find_tpu()[0] is not None and "tensorflow-tpu" not in versions:
        raise ValueError("has a TPU, which needs another build of TensorFlow than the launcher has")
    with contextlib.ExitStack() as stack:
        stack.enter_context(file_locks.locked(str(_FOLDER / "installing")))
        if is_incomplete():
            # On the store's file system, where included data needs no copy.
            scratch = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(dir=state.path())))
            (scratch / "project").mkdir()
            unpack(str(scratch / "project"))
            stack.enter_context(contextlib.chdir(scratch / "project"))
            inherited = environment.inherited()
            layers = bootstrap.index_settings(inherited), settings, bootstrap.index_settings_of(variables)
            (wheel,) = _FOLDER.glob(f"{bootstrap.AGENT}/wheels/*.whl")
            ours = own_requirements(wheel.as_uri(), versions, extras, _has_gpu())
            _install(files, ours, scratch, {**inherited, **variables}, bootstrap.merged(*layers))
            _mark().touch()
    site.addsitedir(sysconfig.get_path("purelib"))  # Reads the new `.pth` files.
    importlib.invalidate_caches()


def own_requirements(
    wheel: str, versions: Mapping[str, str], extras: Mapping[str, Sequence[str]], has_gpu: bool
) -> list[str]:
    """Returns the requirements that replace the project's. Two builds of TensorFlow would overwrite each other. Pure.

    Example:
        >>> own_requirements("file:///a.whl", {"tensorflow-cpu": "2.21.0"}, {"tfdist_ext": ["parquet"]}, True)[:2]
        ['tfdist_ext[parquet] @ file:///a.whl', 'tensorflow[and-cuda]==2.21.0']
    """

    def named(name: str, more: Sequence[str] = ()) -> str:
        wanted = sorted({*extras.get(name, ()), *more})
        return f"{name}[{','.join(wanted)}]" if wanted else name

    build = next((name for name in TENSORFLOWS if name in versions), None)
    if build is None:
        return [f"{named('tfdist_ext', ['cuda' if has_gpu else 'cpu'])} @ {wheel}"]
    name = "tensorflow" if has_gpu and build == "tensorflow-cpu" else build
    return [
        f"{named('tfdist_ext', ['tpu'] * (build == 'tensorflow-tpu'))} @ {wheel}",
        f"{named(name, ['and-cuda'] * has_gpu)}=={versions[build]}",
        *([f"keras=={versions['keras']}"] if "keras" in versions else []),
        *(f'{other} ; sys_platform == "never"' for other in TENSORFLOWS if other != name),
    ]


def _install(
    files: Sequence[str],
    ours: Sequence[str],
    scratch: pathlib.Path,
    variables: Mapping[str, str],
    settings: Mapping[str, Sequence[str]],
) -> None:
    # An editable installation would point to the temporary directory.
    variables = {"UV_NO_EDITABLE": "1", "NO_COLOR": "1", **bootstrap.with_settings(variables, settings)}
    uv, overrides = bootstrap.find_uv(_FOLDER, variables), scratch / "overrides.txt"
    overrides.write_text("\n".join(ours))
    command = [
        uv,
        "pip",
        "install",
        "--quiet",
        "--python",
        sys.executable,
        *["--no-index"] * ("no-index" in settings),
    ]
    command += ["--overrides", str(overrides), "--requirements", str(overrides)]
    for name in files:
        if name == LOCK:  # As constraints, so that the sources in pyproject.toml still apply.
            export = [
                uv,
                "export",
                "--frozen",
                "--no-hashes",
                "--no-dev",
                "--no-editable",
                "--no-emit-workspace",
            ]
            export += [f"--no-emit-package={one}" for one in ("tfdist-ext", "keras", *TENSORFLOWS)]
            lines = bootstrap.run(
                f"read {LOCK}", [*export, "--python", sys.executable], variables
            ).splitlines()
            (scratch / "locked.txt").write_text(
                "\n".join(line for line in lines if "==" in line.partition(";")[0])
            )
            command += ["--constraints", str(scratch / "locked.txt")]
        else:
            command += ["--requirements", name]
    bootstrap.run("install the job's packages", command, variables)


def _has_gpu() -> bool:
    return os.path.exists("/dev/nvidiactl") or os.path.exists("/dev/dxg")


def _mark() -> pathlib.Path:
    """Hosts with and without GPUs may share their home directory."""
    return _FOLDER / "venv" / ("complete-cuda" if _has_gpu() else "complete")
