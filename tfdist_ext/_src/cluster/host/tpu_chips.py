"""Is there a TPU: named by the environment, or in this machine?"""

from __future__ import annotations

import math
import pathlib
import re
from collections.abc import Iterator, Mapping

from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.specification import ClusterSpecification

LOCAL = "local"
_PCI_DEVICES = "/sys/bus/pci/devices"
# Vendor and device ids as in the PCI tables of JAX's hardware detection: v2 and v3, v4, v5p, v5e, v6e, TPU7x.
_GOOGLE = "0x1ae0"
_TPU_IDS = frozenset(["0x0027", "0x0056", "0x005e", "0x0062", "0x0063", "0x006f", "0x0076"])
# A TPU VM keeps libtpu's variables in this file. On GKE, they are in the environment.
_VM_VARIABLES = "/home/tpu-runtime/tpu-env"
# The extent of the grid of hosts, such as "2,2,1". Users set the first two to "1,1,1" to use one host of a pod.
_HOST_BOUNDS = ("TPU_PROCESS_BOUNDS", "TPU_HOST_BOUNDS", "HOST_BOUNDS")


def find_tpu(
    environ: Mapping[str, str] | None = None, *, pci_devices: str = _PCI_DEVICES
) -> tuple[str | None, str]:
    """Finds a TPU without connecting to it.

    `TPU_LOAD_LIBRARY=0` hides the chips in this machine, because TensorFlow then cannot use them.

    Args:
        environ: Variables to read instead of the process's.
        pci_devices: The folder in which the system lists PCI devices.

    Returns:
        Its name or address (`"local"` for chips in this machine, None for no TPU), and how it was detected.

    Example:
        >>> find_tpu({"TPU_NAME": "my-tpu"})
        ('my-tpu', 'TPU_NAME')
    """
    name, variable = environment.tpu_name(environ)
    if name in (None, LOCAL) and environment.variable(environment.TPU_LOAD_LIBRARY, environ) == "0":
        return None, ""
    if name is not None:
        return name, variable
    chips = num_local_chips(pci_devices)
    if chips:
        return LOCAL, f"the PCI bus, with {chips} TPU chip{'s' if chips > 1 else ''},"
    return None, ""


def hide_tpu() -> None:
    """Keeps this process and its children from using a TPU. Call it before TensorFlow is imported."""
    environment.set_variable(environment.TPU_LOAD_LIBRARY, "0")
    for name in environment.TPU_NAMES:
        environment.set_variable(name, None)
    if "libtpu" in (environment.variable(environment.PLUGIN_LIBRARY) or ""):
        environment.set_variable(environment.PLUGIN_LIBRARY, None)


def check_one_process(cluster: ClusterSpecification | None, *, for_cpus: str, for_pods: str) -> None:
    """Checks that this process can train on the TPU by itself, if there is one.

    Args:
        cluster: The job that this process is a task of, or None.
        for_cpus: The sentence that says how to train without the TPU.
        for_pods: The sentence that says how to train on a TPU with several hosts.

    Raises:
        ClusterSpecError: The job has further tasks that train, or this machine has only a part of the TPU.
    """
    tpu, source = find_tpu()
    if tpu == LOCAL and (problem := pod_problem()):
        raise ClusterSpecError(f"{problem} {for_pods} {for_cpus}")
    if tpu is not None and cluster is not None and (cluster.world_size > 1 or cluster.has_parameter_servers):
        raise ClusterSpecError(
            f"This process is {cluster.task} of a job with several tasks, but {source} indicates that there is "
            "a TPU, on which each task would train its own model. Start one process, which uses all cores. "
            f"{for_cpus}"
        )


def pod_problem() -> str | None:
    """Returns the reason why this machine cannot use its chips alone, or None if it is not part of a pod."""
    count, source = next(_host_counts(), (1, ""))
    if count == 1:
        return None
    return (
        f"This machine is one of the {count} hosts of a TPU pod in {source}, and cannot use its chips alone."
    )


def _host_counts() -> Iterator[tuple[int, str]]:
    """Yields the number of hosts according to each source, in the order of their precedence."""

    def count(bounds: str | None) -> int:
        return math.prod(map(int, re.findall(r"\d{1,6}", bounds or "")[:3] or [0]))

    yield from ((hosts, name) for name in _HOST_BOUNDS if (hosts := count(environment.variable(name))))
    if names := (environment.variable(environment.TPU_HOSTS) or "").replace(",", " ").split():
        yield len(names), environment.TPU_HOSTS
    stored = dict(re.findall(r"(?m)^(?:export )?(\w+)[=:](.*)", _read(pathlib.Path(_VM_VARIABLES))))
    yield from ((hosts, _VM_VARIABLES) for name in _HOST_BOUNDS if (hosts := count(stored.get(name))))


def num_local_chips(pci_devices: str = _PCI_DEVICES) -> int:
    """Counts the TPU chips on the PCI bus of this machine.

    Args:
        pci_devices: The folder in which the system lists them.

    Returns:
        How many; 0 where the system lists nothing.
    """
    folders = pathlib.Path(pci_devices)
    if not folders.is_dir():
        return 0
    return sum(
        _read(folder / "vendor") == _GOOGLE and _read(folder / "device") in _TPU_IDS
        for folder in folders.iterdir()
    )


def _read(path: pathlib.Path) -> str:
    try:
        return path.read_text().strip()
    except (OSError, UnicodeError):
        return ""
