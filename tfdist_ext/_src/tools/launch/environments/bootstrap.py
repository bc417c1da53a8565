"""Creates an environment in which the agent can start. The agent then installs the packages; see `install.py`.

The launcher sends this file as the main program of an archive, to a host that may have nothing but Python 3.8. It must
import only the standard library.
"""

from __future__ import annotations

import configparser
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import urllib.parse
import zipfile
from collections.abc import Mapping, Sequence

# The environment of a key, as a word of the shell.
FOLDER = '"${XDG_CACHE_HOME:-$HOME/.cache}/tfdist_ext/environments/%s"'
AGENT = "agent"
TIMEOUT_SECONDS = 3600.0
# The options of pip that say where packages come from, and the variables of uv with the same meaning.
OPTIONS = {
    "index-url": ("UV_DEFAULT_INDEX", "UV_INDEX_URL"),
    "extra-index-url": ("UV_INDEX", "UV_EXTRA_INDEX_URL"),
    "find-links": ("UV_FIND_LINKS",),
    "no-index": ("UV_NO_INDEX",),
    "trusted-host": ("UV_INSECURE_HOST",),
    "cert": ("SSL_CERT_FILE",),
}
_SINGLE = ("index-url", "no-index", "cert")
_NUM_SHOWN_LINES = 12


def index_settings(variables: Mapping[str, str]) -> dict[str, list[str]]:
    """Returns the `OPTIONS` that pip's files and the variables of pip and uv set on this machine."""
    home = pathlib.Path.home()
    folders: list[str | pathlib.Path] = [
        "/etc/xdg/pip",
        "/etc",
        home / ".pip",
        home / "Library/Application Support/pip",
    ]
    folders += [pathlib.Path(variables.get("XDG_CONFIG_HOME") or home / ".config", "pip"), sys.prefix]
    files = configparser.RawConfigParser(strict=False)
    if variables.get("PIP_CONFIG_FILE") != os.devnull:
        files.read(
            [*(os.path.join(one, "pip.conf") for one in folders), variables.get("PIP_CONFIG_FILE", "")]
        )
    texts = {}
    for section in filter(files.has_section, ("global", "install")):
        texts.update({name.replace("_", "-"): text for name, text in files.items(section)})
    for option, names in OPTIONS.items():
        for name in (_of_pip(option), *reversed(names)):
            if variables.get(name):
                texts[option] = (
                    variables[name].replace(",", " ") if name == "UV_FIND_LINKS" else variables[name]
                )
    if texts.get("no-index", "").lower() in ("0", "false", "no", "off"):
        del texts["no-index"]
    return {option: texts[option].split() for option in OPTIONS if texts.get(option)}


def merged(*layers: Mapping[str, Sequence[str]]) -> dict[str, list[str]]:
    """Combines settings, of which later ones take precedence, without the paths that this machine lacks."""
    settings: dict[str, list[str]] = {}
    for layer in layers:
        for option, values in layer.items():
            kept = [one for one in values if option in ("no-index", "trusted-host") or _is_available(one)]
            if kept:
                earlier = [] if option in _SINGLE else settings.get(option, [])
                settings[option] = list(dict.fromkeys([*kept, *earlier]))
    return settings


def with_settings(variables: Mapping[str, str], settings: Mapping[str, Sequence[str]]) -> dict[str, str]:
    """Returns variables with which both pip and uv use the settings. A command line would show their passwords."""
    names = {name for option, of_uv in OPTIONS.items() for name in (_of_pip(option), *of_uv)}
    result = {name: text for name, text in variables.items() if name not in names}
    for option, values in settings.items():
        # uv allows `NAME=URL`.
        urls = [one.partition("=")[2] if "=" in one.partition(":")[0] else one for one in values]
        result[_of_pip(option)] = " ".join(urls)
        result[OPTIONS[option][0]] = ("," if option == "find-links" else " ").join(values)
    return result


def find_uv(folder: pathlib.Path, variables: Mapping[str, str]) -> str:
    """Returns this host's uv, or installs one in the folder of an environment."""
    places = [variables.get("PATH", os.defpath), os.path.expanduser("~/.local/bin"), str(folder / "uv/bin")]
    found = shutil.which("uv", path=os.pathsep.join(places))
    if found:
        return found
    command = [
        sys.executable,
        "-m",
        "pip",
        "install",
        "--quiet",
        "--upgrade",
        "--target",
        str(folder / "uv"),
        "uv",
    ]
    # The launcher's pip may be too new for an old Python.
    has_pip = subprocess.run([sys.executable, "-c", "import pip"], capture_output=True).returncode == 0
    path = {} if has_pip else {"PYTHONPATH": str(folder / AGENT)}
    run("install uv", command, {**variables, **path, "PIP_REQUIRE_VIRTUALENV": "0", "PIP_USER": "0"})
    return str(folder / "uv/bin/uv")


def run(purpose: str, command: Sequence[str], variables: Mapping[str, str]) -> str:
    """Runs a tool, and returns its output.

    Raises:
        ValueError: It has failed.
    """
    try:
        done = subprocess.run(
            command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, errors="replace",
            timeout=TIMEOUT_SECONDS,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise ValueError(f"cannot {purpose}: timed out after {TIMEOUT_SECONDS:.0f} s") from None
    if done.returncode:
        lines = [line.strip() for line in done.stderr.splitlines() if line.strip()][-_NUM_SHOWN_LINES:]
        raise ValueError(f"cannot {purpose}: {' '.join(lines)}")
    return done.stdout.strip()


def create(archive: zipfile.ZipFile, variables: Mapping[str, str]) -> None:
    """Creates the environment that an archive of `Recipe.bundle` describes, unless it exists."""
    import fcntl  # Windows imports this module too.

    plan = json.loads(archive.read("plan.json"))
    cache = variables.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    folder = pathlib.Path(cache, "tfdist_ext/environments", plan["key"])
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (folder / "venv/bin/python").exists() and list(folder.glob("venv/lib/*/site-packages/agent.pth")):
            return
        for name in (AGENT, "venv"):
            shutil.rmtree(folder / name, ignore_errors=True)
        archive.extractall(folder / AGENT, [name for name in archive.namelist() if "/" in name])
        (wheel,) = folder.glob(f"{AGENT}/wheels/*.whl")
        with zipfile.ZipFile(wheel) as package:
            package.extractall(
                folder / AGENT, [name for name in package.namelist() if ".dist-info/" not in name]
            )
        variables = with_settings(
            {**variables, **plan["variables"]},
            merged(index_settings(variables), plan["settings"], index_settings_of(plan["variables"])),
        )
        python = _find_python(plan["pythons"], folder, variables)
        run("create an environment", [python, "-m", "venv", "--without-pip", str(folder / "venv")], variables)
        (site,) = folder.glob("venv/lib/*/site-packages")
        with tempfile.NamedTemporaryFile("w", dir=site, delete=False) as file:
            file.write(f"{folder / AGENT}\n")
        os.replace(file.name, site / "agent.pth")


def index_settings_of(variables: Mapping[str, str]) -> dict[str, list[str]]:
    """Returns the `OPTIONS` that only these variables set."""
    return index_settings({**variables, "PIP_CONFIG_FILE": os.devnull})


def _find_python(versions: Sequence[str], folder: pathlib.Path, variables: Mapping[str, str]) -> str:
    """Returns an interpreter of the earliest possible of these versions. uv downloads the first if there is none."""
    for version in versions:
        if version == "{}.{}".format(*sys.version_info):
            return sys.executable
        found = shutil.which(f"python{version}")
        # pyenv has commands for versions that are not selected.
        if found and subprocess.run([found, "-c", ""], capture_output=True).returncode == 0:
            return found
    uv, purpose = find_uv(folder, variables), f"get Python {versions[0]}, which this host lacks"
    run(purpose, [uv, "venv", "--no-project", "--python", versions[0], str(folder / "base")], variables)
    python = os.path.realpath(folder / "base/bin/python")
    shutil.rmtree(folder / "base")
    return python


def _of_pip(option: str) -> str:
    return "PIP_" + option.upper().replace("-", "_")


def _is_available(location: str) -> bool:
    if location.startswith("file://"):
        return os.path.exists(urllib.parse.unquote(urllib.parse.urlsplit(location).path))
    return "://" in location or os.path.exists(location)


if __name__ == "__main__":
    try:
        with zipfile.ZipFile(sys.argv[0]) as bundle:
            create(bundle, os.environ)
    except (OSError, ValueError, configparser.Error) as error:
        sys.exit(str(error))
