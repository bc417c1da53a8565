"""Describes the environment that a job needs, from the project's files and from the launcher's installation."""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
import importlib.metadata
import importlib.util
import io
import json
import os
import pathlib
import posixpath
import re
import sys
import tomllib
import zipfile
from collections.abc import Iterator, Mapping
from typing import Any

from tfdist_ext._src.base.package import VERSION
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.environments import bootstrap
from tfdist_ext._src.tools.launch.project import entries
from tfdist_ext._src.tools.launch.project.snapshot import Snapshot

TENSORFLOWS = ("tensorflow", "tensorflow-cpu", "tensorflow-tpu", "tf-nightly")
REQUIREMENTS, PYPROJECT, LOCK = "requirements.txt", "pyproject.toml", "uv.lock"
_PYTHONS = ("3.13", "3.12", "3.11", "3.14")
_AFFECTS_PACKAGES = re.compile(
    r"(.*/)?(pyproject\.toml|setup\.(py|cfg)|uv\.(lock|toml)|[^/]*\.(whl|c|cc|cpp|cu|h|pyx|rs))"
)
_OPTION = re.compile(r"(?m)^\s*(--[a-z-]+|-[ifrc])(?:[ =]*([^\s#]+))?")
_SHORT_OPTIONS = {"-i": "--index-url", "-f": "--find-links", "-r": "--requirement", "-c": "--constraint"}
_CREDENTIALS = re.compile(r"UV_INDEX_\w+_(USERNAME|PASSWORD)|UV_INDEX_STRATEGY")


class Recipe:
    """The environment of a project. Thread-safe.

    Args:
        snapshot: The project, or None for an environment without one.

    Attributes:
        files: Those of `REQUIREMENTS`, `PYPROJECT` and `LOCK` that declare the project's dependencies.
        versions: The launcher's versions of TensorFlow and Keras, by distribution.
        key: Names the environment by its contents.

    Raises:
        ValueError: A file is invalid.
    """

    def __init__(self, snapshot: Snapshot | None = None):
        self._snapshot, self._entries = snapshot, snapshot.entries if snapshot else {}
        self._pyproject = _toml(self._text(PYPROJECT), PYPROJECT)
        is_declared = "project" in self._pyproject or "poetry" in self._pyproject.get("tool", {})
        self.files = [PYPROJECT, LOCK] if is_declared and LOCK in self._entries else [PYPROJECT] * is_declared
        if LOCK not in self.files and REQUIREMENTS in self._entries:
            self.files.append(REQUIREMENTS)
        self._requirements = self._requirement_files()
        self.versions = {}
        for name in (*TENSORFLOWS, "keras"):
            with contextlib.suppress(importlib.metadata.PackageNotFoundError):
                self.versions[name] = importlib.metadata.version(name)
        self._pythons = list(dict.fromkeys(["{}.{}".format(*sys.version_info), *_PYTHONS]))
        self._package = dict(_files_of("tfdist_ext"))
        declared = {
            name: entry.content
            for name, entry in self._entries.items()
            if self.files and (name in self._requirements or _AFFECTS_PACKAGES.fullmatch(name))
        }
        identity = json.dumps([declared, self.versions, self._pythons[0], list(self._package)]).encode()
        self.key = entries.digest([identity, *self._package.values()])[:16]

    @property
    def python(self) -> str:
        """The environment's interpreter, as a word of a host's shell."""
        return bootstrap.FOLDER % self.key + "/venv/bin/python"

    def arguments(self, variables: Mapping[str, str]) -> dict[str, Any]:
        """Returns the arguments of `install.complete`, given the job's variables."""
        texts = [*self._requirements.values(), self._text(PYPROJECT)]
        return {
            "files": self.files,
            "versions": self.versions,
            "extras": {name: _extras(name, texts) for name in ("tfdist_ext", *TENSORFLOWS)},
            **self._sources(variables),
        }

    def bundle(self, variables: Mapping[str, str]) -> bytes:
        """Returns the program that prepares a host; see `bootstrap.py`."""
        plan = {"key": self.key, "pythons": self._pythons, **self._sources(variables)}
        archive = io.BytesIO(self._archive)
        with zipfile.ZipFile(archive, "a") as bundle:
            bundle.writestr("plan.json", json.dumps(plan))
        return archive.getvalue()

    @functools.cached_property
    def _archive(self) -> bytes:
        wheel = f"wheels/tfdist_ext-{VERSION}-py3-none-any.whl"
        main = pathlib.Path(bootstrap.__file__).read_bytes()
        return _zipped(
            {"__main__.py": main, wheel: _wheel(self._package), **dict(_files_of("absl")), **_pip()}
        )

    def _sources(self, variables: Mapping[str, str]) -> dict[str, Any]:
        """Returns where packages come from. uv reads the project's files itself, but pip must first find uv."""
        inherited = environment.inherited()
        folder = pathlib.Path(inherited.get("XDG_CONFIG_HOME") or pathlib.Path.home() / ".config")
        paths = ["/etc/uv/uv.toml", inherited.get("UV_CONFIG_FILE") or folder / "uv/uv.toml"]
        tables = [_toml(pathlib.Path(one).read_text(), str(one)) for one in paths if os.path.isfile(one)]
        settings = bootstrap.merged(*map(_settings_of_uv, tables), bootstrap.index_settings(inherited))
        of_project = _settings_of_uv(
            _toml(self._text("uv.toml"), "uv.toml") or self._pyproject.get("tool", {}).get("uv", {})
        )
        for text in self._requirements.values():
            for option, value in _options(text):
                if option in bootstrap.OPTIONS:
                    of_project.setdefault(option, []).append(value or "1")
        for option, values in of_project.items():
            settings[option] = values if option == "index-url" else [*values, *settings.get(option, [])]
        credentials = {name: text for name, text in inherited.items() if _CREDENTIALS.fullmatch(name)}
        return {"settings": settings, "variables": {**credentials, **variables}}

    def _requirement_files(self) -> dict[str, str]:
        found, pending = {}, [REQUIREMENTS] * (REQUIREMENTS in self._entries)
        while pending:
            if (name := posixpath.normpath(pending.pop())) not in found:
                found[name] = self._text(name)
                nested = [
                    value
                    for option, value in _options(found[name])
                    if option in ("requirement", "constraint")
                ]
                pending += [posixpath.join(posixpath.dirname(name), value) for value in nested]
        return found

    def _text(self, name: str) -> str:
        if self._snapshot is None or name not in self._entries:
            return ""
        return (self._snapshot.root / name).read_text("utf-8-sig", errors="replace")


def _toml(text: str, name: str) -> dict[str, Any]:
    try:
        return tomllib.loads(text)
    except ValueError as error:
        raise ValueError(f"{name} is not valid TOML: {error}") from None


def _options(text: str) -> Iterator[tuple[str, str]]:
    for option, value in _OPTION.findall(text):
        yield _SHORT_OPTIONS.get(option, option).removeprefix("--"), os.path.expandvars(value)


def _settings_of_uv(table: Mapping[str, Any]) -> dict[str, list[str]]:
    settings: dict[str, list[str]] = {}
    for option, value in {**table, **table.get("pip", {})}.items():
        if option in bootstrap.OPTIONS and value:
            settings[option] = value if isinstance(value, list) else [str(value)]
    for index in table.get("index", []):
        if not index.get("explicit"):
            option = "index-url" if index.get("default") else "extra-index-url"
            is_flat = index.get("format") == "flat"
            name = f"{index['name']}=" if "name" in index and "://" in index["url"] and not is_flat else ""
            settings.setdefault("find-links" if is_flat else option, []).append(name + index["url"])
    return settings


def _extras(name: str, texts: list[str]) -> list[str]:
    """Returns the extras that the project asks of a distribution, which an override would drop."""
    pattern = re.compile(rf"(?i)(?<![\w-]){re.sub('[-_]', '[-_]', name)}\s*\[([\w\s,-]+)\]")
    return sorted(
        {extra.strip() for text in texts for found in pattern.findall(text) for extra in found.split(",")}
    )


def _files_of(package: str) -> Iterator[tuple[str, bytes]]:
    spec = importlib.util.find_spec(package)
    for root in list(spec and spec.submodule_search_locations or [])[:1]:
        for folder, folders, names in os.walk(root):
            folders[:] = sorted(set(folders) - {"__pycache__"})
            for name in sorted(names):
                if not name.startswith(".") and not name.endswith(".exe"):
                    with open(f"{folder}/{name}", "rb") as file:
                        yield f"{package}{folder[len(root) :]}/{name}", file.read()


def _pip() -> dict[str, bytes]:
    """Returns pip, which installs uv on a host that has neither. An environment of uv has it only in `ensurepip`."""
    files = dict(_files_of("pip"))
    for name, data in () if files else _files_of("ensurepip"):
        if re.search(r"/pip-[^/]*\.whl$", name):
            with zipfile.ZipFile(io.BytesIO(data)) as wheel:
                files = {one: wheel.read(one) for one in wheel.namelist() if one.startswith("pip/")}
    return files


def _wheel(package: Mapping[str, bytes]) -> bytes:
    """Returns this installation as a wheel, so that hosts get the same revision, and never a namesake from an index."""
    try:
        metadata = importlib.metadata.distribution("tfdist_ext")
    except importlib.metadata.PackageNotFoundError:
        raise ValueError("tfdist_ext was not installed with pip or uv on the launcher's host") from None
    lines = ["Metadata-Version: 2.1", "Name: tfdist_ext", f"Version: {VERSION}"]
    lines += [f"Provides-Extra: {one}" for one in metadata.metadata.get_all("Provides-Extra") or ()]
    lines += [f"Requires-Dist: {one}" for one in metadata.requires or ()]
    info = f"tfdist_ext-{VERSION}.dist-info"
    files = {
        **package,
        f"{info}/METADATA": "\n".join([*lines, ""]).encode(),
        f"{info}/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": b"[console_scripts]\ntfdist-ext = tfdist_ext.__main__:main\n",
    }
    record = [
        f"{name},sha256={base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip('=')},{len(data)}\n"
        for name, data in files.items()
    ]
    return _zipped({**files, f"{info}/RECORD": "".join([*record, f"{info}/RECORD,,\n"]).encode()})


def _zipped(files: Mapping[str, bytes]) -> bytes:
    with zipfile.ZipFile(buffer := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return buffer.getvalue()
