"""Writes wheels for hosts without an index."""

import importlib.metadata
import pathlib
import re
import sysconfig
import zipfile


def write(folder, name, version, files, requires=(), executable=False):
    stem = f"{re.sub(r'[-_.]+', '_', name)}-{version}"
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    files = {
        **files,
        f"{stem}.dist-info/METADATA": "\n".join([*lines, *(f"Requires-Dist: {one}" for one in requires)]),
        f"{stem}.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{stem}.dist-info/RECORD"] = "".join(f"{one},,\n" for one in [*files, f"{stem}.dist-info/RECORD"])
    folder.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as wheel:
        for path, data in files.items():
            (info := zipfile.ZipInfo(path)).external_attr = (0o100755 if executable else 0o100644) << 16
            wheel.writestr(info, data)


def write_all(folder):
    """Writes a real wheel of uv, and for each of this package's dependencies one that points to this environment."""
    uv = importlib.metadata.distribution("uv")
    program = pathlib.Path(sysconfig.get_path("scripts"), "uv").read_bytes()
    write(folder, "uv", uv.version, {f"uv-{uv.version}.data/scripts/uv": program}, executable=True)
    required = [one for one in importlib.metadata.requires("tfdist_ext") if "extra" not in one]
    for name in ["tensorflow", *(re.match(r"[\w-]+", one)[0] for one in required)]:
        write(folder, name, importlib.metadata.version(name), {f"{name}.pth": sysconfig.get_path("purelib")})
