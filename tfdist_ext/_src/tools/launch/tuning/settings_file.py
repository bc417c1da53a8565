"""The versioned JSON file that `tune` writes, and that `run` and `manifest` read."""

from __future__ import annotations

import dataclasses
import json
import pathlib
from collections.abc import Sequence
from typing import Any

from tfdist_ext._src.base import format_versions, json_input
from tfdist_ext._src.tools.launch.checks import machine
from tfdist_ext._src.tools.launch.tuning import host_gpus
from tfdist_ext._src.tools.launch.tuning.host import this_host
from tfdist_ext._src.tools.launch.tuning.settings import Settings

# Format 2 added the GPUs, and `"xla": false` to turn XLA off. In format 1, that value leaves the choice to Keras.
_FORMAT = 2


@dataclasses.dataclass(frozen=True, kw_only=True)
class Tuned:
    """Settings with the host on which they were measured.

    Attributes:
        settings: The settings.
        num_cpus: The CPUs that the host had, or None in a file that omits them.
        processor: Their model name, or None.
        gpus: The model name of each GPU that the host had, or None in a file that omits the hardware.
        uses_gpus: Whether the trials trained on GPUs.
        num_hosts: How many such hosts trained together, or None in a file that was not measured.
    """

    settings: Settings
    num_cpus: int | None = None
    processor: str | None = None
    gpus: tuple[str, ...] | None = None
    uses_gpus: bool = False
    num_hosts: int | None = None

    @property
    def cpus_per_worker(self) -> int | None:
        """The CPUs that each worker had."""
        return self.num_cpus and max(1, self.num_cpus // self.settings.num_workers)

    def for_hosts(self, num_hosts: int) -> tuple[Tuned, list[str]]:
        """Returns this without the settings that do not carry over between one host and several, and a warning.

        Between hosts, gradients should leave during the backward pass. The default buckets are sized for that, and XLA
        prevents it. Trials on one host cannot show either effect.
        """
        if self.num_hosts is None or (self.num_hosts > 1) == (num_hosts > 1):
            return self, []
        names = ["bucket_bytes"] * (self.settings.bucket_bytes is not None)
        names += ["xla"] * (num_hosts > 1 and bool(self.settings.xla))
        if not names:
            return self, []
        before, now = ("one host", "several") if num_hosts > 1 else ("several hosts", "one")
        defaults: dict[str, Any] = dict.fromkeys(names)
        return dataclasses.replace(self, settings=dataclasses.replace(self.settings, **defaults)), [
            f"ignoring the tuned {' and '.join(f'`{name}`' for name in names)}, because the trials ran on {before} "
            f"and this job runs on {now}. Run `tfdist-ext tune` {'with' if num_hosts > 1 else 'without'} --hosts"
        ]

    def adapted(
        self, num_workers: int, num_cpus: int, gpus: Sequence[str] | None = None
    ) -> tuple[Settings, list[str]]:
        """Returns the settings for a job on one host, and warnings about hardware that differs from the tuned one.

        Args:
            num_workers: The job's workers.
            num_cpus: The CPUs that they divide.
            gpus: The model name of each GPU that they divide; by default those of this host.

        Raises:
            ValueError: The tuned workers had their own GPUs, and would now share them.
        """
        settings = dataclasses.replace(self.settings, num_workers=num_workers)
        warnings = self._compare_gpus(num_workers, gpus)
        share = max(1, num_cpus // num_workers)
        if self.cpus_per_worker in (None, share):
            return settings, warnings
        return dataclasses.replace(settings, intra_op_threads=None, inter_op_threads=None), [
            *warnings,
            f"CPUs per worker: {self.cpus_per_worker} when the settings were tuned, {share} in this job. Thread "
            "counts follow this job; run `tfdist-ext tune` again for the best result",
        ]

    def on_this_host(self, num_workers: int) -> tuple[Settings, list[str]]:
        """Returns the result of `adapted` for this host, with a warning if its processor differs."""
        settings, warnings = self.adapted(num_workers, this_host().num_cpus)
        if self.processor not in (None, machine.processor()):
            warnings.append(
                f"the settings were tuned on another processor ({self.processor}), and may be slower here"
            )
        return settings, warnings

    def _compare_gpus(self, num_workers: int, gpus: Sequence[str] | None) -> list[str]:
        if self.gpus is None:
            return []
        gpus = host_gpus.names(is_expected=self.uses_gpus or bool(self.gpus)) if gpus is None else gpus
        if sorted(gpus) == sorted(self.gpus) or not (gpus or self.uses_gpus):
            return []
        before = host_gpus.describe(self.gpus) if self.uses_gpus else "CPUs"
        difference = f"the settings were tuned on {before}, but this job has {host_gpus.describe(gpus)}"
        if self.uses_gpus and 0 < len(gpus) < num_workers == self.settings.num_workers <= len(self.gpus):
            raise ValueError(
                f"{difference}, which the {num_workers} workers would share. Pass --workers {len(gpus)}, or run "
                "`tfdist-ext tune` again"
            )
        return [f"{difference}. They may be slower than the defaults; run `tfdist-ext tune` again"]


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
    num_hosts = document.get("num_hosts", num_cpus and 1)  # Earlier releases measured only one host.
    for name, count in (("num_cpus", num_cpus), ("num_hosts", num_hosts)):
        if count is not None and (type(count) is not int or count < 1):
            raise ValueError(f"`{name}` must be a positive integer; received {count!r}")
    gpus, uses_gpus = document.get("gpus"), document.get("uses_gpus", False)
    if gpus is not None and not (isinstance(gpus, list) and all(isinstance(name, str) for name in gpus)):
        raise ValueError(f"`gpus` must be a list of names; received {gpus!r}")
    if type(uses_gpus) is not bool:
        raise ValueError(f"`uses_gpus` must be true or false; received {uses_gpus!r}")
    settings, processor = Settings(**document["settings"]), document.get("processor")
    if document.get(format_versions.KEY, 1) == 1:
        settings = dataclasses.replace(settings, xla=settings.xla or None)
        gpus = None if processor is None else []  # `tune` wrote this format only for CPUs.
    return Tuned(
        settings=settings, num_cpus=num_cpus, processor=processor, gpus=None if gpus is None else tuple(gpus),
        uses_gpus=uses_gpus, num_hosts=num_hosts,
    )  # fmt: skip
