"""The versioned JSON file that `tune` writes, and that `run` and `manifest` read."""

from __future__ import annotations

import dataclasses
import json
import pathlib
from typing import Any

from tfdist_ext import format_versions
from tfdist_ext.cluster import json_input
from tfdist_ext.launch.tuning.settings import Settings

_FORMAT = 1


@dataclasses.dataclass(frozen=True, kw_only=True)
class Tuned:
    """Settings with the host on which they were measured.

    Attributes:
        settings: The settings.
        num_cpus: The CPUs that the host had, or None in a file that omits them.
        processor: Their model name, or None.
    """

    settings: Settings
    num_cpus: int | None = None
    processor: str | None = None

    @property
    def cpus_per_worker(self) -> int | None:
        """The CPUs that each worker had."""
        return self.num_cpus and max(1, self.num_cpus // self.settings.num_workers)

    def adapted(self, num_workers: int, num_cpus: int) -> tuple[Settings, list[str]]:
        """Returns the settings for so many workers on so many CPUs, and a warning if their shares differ."""
        settings = dataclasses.replace(self.settings, num_workers=num_workers)
        share = max(1, num_cpus // num_workers)
        if self.cpus_per_worker in (None, share):
            return settings, []
        return dataclasses.replace(settings, intra_op_threads=None, inter_op_threads=None), [
            f"CPUs per worker: {self.cpus_per_worker} when the settings were tuned, {share} in this job. Thread "
            "counts follow this job; run `tfdist-ext tune` again for the best result"
        ]


def write(path: pathlib.Path, tuned: Tuned) -> None:
    """Writes a settings file."""
    document = {format_versions.KEY: _FORMAT, **dataclasses.asdict(tuned)}
    path.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")


def read(path: str | pathlib.Path) -> Tuned:
    """Reads a settings file. Omitted settings have their defaults.

    Raises:
        ValueError: The file is missing or invalid, or comes from a newer release.
    """
    name = f"The settings file {path}"
    try:
        document = json_input.parse(json_input.read_text(path), _reject_duplicate)
    except OSError as error:
        raise ValueError(f"{name} cannot be read: {error.strerror}. `tfdist-ext tune` creates one.") from None
    except ValueError as error:
        raise ValueError(f"{name} {error}.") from None
    if isinstance(document, dict):
        format_versions.check(document, _FORMAT, name)
    try:
        return _from_document(document)
    except ValueError as error:
        raise ValueError(f"{name} is invalid: {error}. Correct it, or run `tfdist-ext tune` again.") from None


def _reject_duplicate(key: str) -> None:
    raise ValueError(f"has two values for {key!r}; remove one")


def _from_document(document: Any) -> Tuned:
    if not isinstance(document, dict) or not isinstance(document.get("settings"), dict):
        raise ValueError('expected a JSON object that contains the object "settings"')
    known = [field.name for field in dataclasses.fields(Settings)]
    if unknown := sorted(document["settings"].keys() - known):
        raise ValueError(f"unknown setting {unknown[0]!r}; the settings are {', '.join(known)}")
    num_cpus = document.get("num_cpus")
    if num_cpus is not None and (type(num_cpus) is not int or num_cpus < 1):
        raise ValueError(f"`num_cpus` must be a positive integer; received {num_cpus!r}")
    return Tuned(
        settings=Settings(**document["settings"]), num_cpus=num_cpus, processor=document.get("processor")
    )
