"""How does this process get to its TPU, and what is wrong if it does not?"""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf

from tfdist_ext._src.base import builds
from tfdist_ext._src.base.errors import ClusterSpecError, TPUUnavailableError
from tfdist_ext._src.cluster.host import tpu_chips
from tfdist_ext._src.cluster.servers.reachability import listening

_FIRST_ANSWER_SECONDS = 10.0
_INSTALL = (
    "`pip install '.[tpu]'` in the tfdist_ext checkout, with Python 3.13 or earlier. In a notebook, restart the "
    "kernel afterwards."
)


def connect(
    name: str,
    *,
    make_resolver: Callable = tf.distribute.cluster_resolver.TPUClusterResolver,
    initialize: Callable = tf.tpu.experimental.initialize_tpu_system,
) -> tf.distribute.cluster_resolver.TPUClusterResolver:
    """Connects to a TPU and initializes it.

    Runs on: the only process.

    Args:
        name: Its name, its address (`"grpc://host:port"`), or `"local"`.
        make_resolver: Makes a resolver from `tpu=name`.
        initialize: Takes the resolver and starts the TPU.

    Returns:
        The resolver, for `tf.distribute.TPUStrategy`.

    Raises:
        TPUUnavailableError: It cannot be used; one sentence says why, and one how to mend it.
    """
    if name == tpu_chips.LOCAL and (problem := tpu_chips.pod_problem()):
        raise TPUUnavailableError(
            f"{problem} For the whole pod, set TPU_NAME to its name and TPU_LOAD_LIBRARY=0, and run the program on "
            "one host with `match_single_device=False`.",
            tpu=name,
        )
    address = name.removeprefix("grpc://").split(",")[0]
    if name.startswith("grpc://") and not _listens(address):
        raise TPUUnavailableError(
            f"The TPU at {address} does not answer within {_FIRST_ANSWER_SECONDS:.0f} s. Start it, or correct its "
            "address.",
            tpu=name,
        )
    try:
        resolver = make_resolver(tpu=name)
        tf.config.experimental_connect_to_cluster(resolver)
        initialize(resolver)
    except (tf.errors.OpError, ImportError, OSError, RuntimeError, TypeError, ValueError) as error:
        text = f"{type(error).__name__}: {error}"
        raise TPUUnavailableError(explain(name, text, installed_versions()), tpu=name) from error
    return resolver


def installed_versions() -> dict[str, str | None]:
    """Returns the versions of the builds of TensorFlow by name; None for `tensorflow-tpu` if it is not installed."""
    return {"tensorflow-tpu": None, **builds.installed_builds()}


def explain(name: str, failure: str, versions: dict[str, str | None]) -> str:
    """Turns what TensorFlow said into a cause and a fix; pure.

    Args:
        name: The TPU's name or address.
        failure: Type and message of the exception.
        versions: Of the builds of TensorFlow by name, None for what is not installed.

    Returns:
        The sentences for the user.
    """
    others = [one for one, version in versions.items() if version and one != "tensorflow-tpu"]
    own, build = versions[others[0]] if others else None, versions["tensorflow-tpu"]
    if own and build:
        return (
            f"TensorFlow {own} and its TPU build {build} have overwritten each other's files, so that the TPU {name!r} "
            f"cannot be used. Keep the TPU build alone: `pip uninstall -y {' '.join(others)} tensorflow-tpu`, then "
            f"{_INSTALL}"
        )
    lacks_kernel = "ConfigureDistributedTPU" in failure and "No OpKernel" in failure
    if lacks_kernel and not build:
        own = own or tf.__version__
        return (
            f"This build of TensorFlow ({own}) has no kernels for TPUs, so the TPU {name!r} cannot be used. "
            f"Replace it with the TPU build: `pip uninstall -y {' '.join(others) or 'tensorflow'}`, then {_INSTALL}"
        )
    if "TPUs not found in the cluster" in failure:
        return (
            f"No TPU was found for {name!r}: TensorFlow finds none on this machine. Choose a machine or a "
            "runtime that has one, or train without it."
        )
    if "neither a type of a primitive operation" in failure:
        return (
            f"The TPU {name!r} runs another version of TensorFlow than this process ({own or build}). Start the TPU "
            f"with the software version of TensorFlow {own or build}, or install the version that it has."
        )
    if "TPU Name" in failure:
        return (
            "No TPU name is set. In Colab choose Runtime > Change runtime type > TPU; elsewhere set TPU_NAME, "
            'or pass `tpu="local"` on a machine that has TPU chips.'
        )
    if failure.startswith(("ImportError", "ModuleNotFoundError", "URLError")) or "googleapiclient" in failure:
        return (
            f"The address of the TPU {name!r} cannot be looked up from here ({_first_line(failure)}). Set TPU_NAME, or "
            "pass `tpu=`, to 'grpc://host:port', or to 'local' on the machine that has the chips; unset TPU_NAME to "
            "train without a TPU."
        )
    return f"The TPU {name!r} cannot be used ({_first_line(failure)}). Check that it exists and is ready."


def _listens(address: str) -> bool:
    try:
        return listening(address if ":" in address else f"{address}:8470", _FIRST_ANSWER_SECONDS)
    except ClusterSpecError:
        return False


def _first_line(text: str, longest: int = 200) -> str:
    line = text.strip().splitlines()[0]
    return line if len(line) <= longest else line[: longest - 3] + "..."
