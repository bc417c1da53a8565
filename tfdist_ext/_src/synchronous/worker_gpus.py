"""Compares the GPUs of all workers, and selects an all-reduce that works with them."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors, task_comparison
from tfdist_ext._src.cluster.host import gpu_identity, gpus
from tfdist_ext._src.cluster.host.gpu_identity import Gpu
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.synchronous import backends, local_devices

_OWN_GPU = "Start one worker for each GPU, and give each its own with CUDA_VISIBLE_DEVICES"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Worker:
    """What a worker reports to the others.

    Attributes:
        task: Its name.
        backend: The backend that it would choose if all workers had GPUs like its own.
        gpus: The physical GPUs that TensorFlow may use.
        num_devices: Its logical GPUs, or without any, its logical CPUs.
        has_share: Whether a launcher has divided the host's GPUs among its workers.
    """

    task: str
    backend: str
    gpus: Sequence[Gpu]
    num_devices: int
    has_share: bool = False


@dataclasses.dataclass(frozen=True, kw_only=True)
class Decision:
    """What all workers do.

    Attributes:
        uses_tensorflow: Whether TensorFlow's collectives sum the gradients.
        allows_nccl: Whether they may use NCCL.
        hides_gpus: Whether the workers that have GPUs train without them.
        message: The explanation, if there is anything to explain.
        is_warning: Whether the user can improve on it.
    """

    uses_tensorflow: bool
    allows_nccl: bool = False
    hides_gpus: bool = False
    message: str = ""
    is_warning: bool = False


def decide(workers: Sequence[Worker], request: backends.Request) -> Decision:
    """Returns the same decision on every worker.

    Raises:
        ConfigurationMismatchError: The workers have different numbers of devices, or name different backends.
        ValueError: NCCL is requested and cannot work.
    """
    tensorflow = [worker for worker in workers if worker.backend == backends.TENSORFLOW]
    is_named, is_unanimous = request.named == backends.TENSORFLOW, len(tensorflow) == len(workers)
    equipped = [worker for worker in workers if worker.gpus]
    if not equipped:
        return Decision(uses_tensorflow=is_unanimous, allows_nccl=True)
    if bare := [worker for worker in workers if not worker.gpus]:
        difference = f"{equipped[0].task} has a GPU and {bare[0].task} has none"
        if is_named:
            raise errors.ConfigurationMismatchError(
                f"{difference}, but TensorFlow's collectives and NCCL require the same devices on all workers. Give "
                "every worker a GPU, or remove `all_reduce` and the NCCL option.",
                field="devices",
                tasks=(equipped[0].task, bare[0].task),
            )
        if tensorflow:
            message = (
                f"{difference}. Every step waits for the slowest worker, so all workers train on their CPUs. Give "
                "every worker a GPU, or remove those without one."
            )
            return Decision(uses_tensorflow=False, hides_gpus=True, message=message, is_warning=True)
    _require_equal_counts(workers)
    if not is_unanimous:
        return Decision(uses_tensorflow=False)
    split = next((worker for worker in workers if worker.num_devices > len(worker.gpus)), None)
    shared = _find_shared(workers, "same")
    if request.asks_for_nccl and (shared or split):
        cause = (
            f"{shared} use the same one"
            if shared
            else f"{split and split.task} splits one into logical devices"
        )
        raise ValueError(
            f"NCCL requires a physical GPU for each replica, but {cause}. {_OWN_GPU}, or remove "
            "`implementation=NCCL` from `communication_options`."
        )
    suspected = None if request.asks_for_nccl else shared or _find_shared(workers, "unknown")
    if suspected is None:
        return Decision(uses_tensorflow=True, allows_nccl=split is None)
    is_certain = bool(shared) and all(worker.has_share or worker.gpus[0].uuid for worker in workers)
    message = (
        f"{suspected} {'share' if is_certain else 'seem to share'} a GPU, so gradients are summed through host "
        f"memory instead of with NCCL. Only speed is affected. {_OWN_GPU}."
    )
    if not is_certain:
        message += " If each has its own already, pass `implementation=NCCL` in `communication_options`."
    is_warning = not is_certain or len(workers[0].gpus) > 1
    return Decision(uses_tensorflow=is_named, message=message, is_warning=is_warning)


def _find_shared(workers: Sequence[Worker], relation: str) -> str | None:
    """Names the first two workers whose GPUs are in a relation of `gpu_identity.compare`."""
    candidates: dict[str, list[tuple[str, Gpu]]] = {}
    for worker in workers:
        for gpu in worker.gpus:
            for key in filter(None, (gpu.host, gpu.uuid)):
                candidates.setdefault(key, []).append((worker.task, gpu))
    for group in candidates.values():
        for (task, gpu), (other_task, other) in itertools.combinations(group, 2):
            if task != other_task and gpu_identity.compare(gpu, other) == relation:
                return f"{task} and {other_task}"
    return None


def _require_equal_counts(workers: Sequence[Worker]) -> None:
    first = workers[0]
    for other in workers:
        if other.num_devices != first.num_devices:
            raise errors.ConfigurationMismatchError(
                f"Tasks {first.task} and {other.task} differ in devices: {first.num_devices} on {first.task}, "
                f"{other.num_devices} on {other.task}. Give every worker the same number of GPUs with "
                "CUDA_VISIBLE_DEVICES.",
                field="devices",
                tasks=(first.task, other.task),
                values=(first.num_devices, other.num_devices),
            )


def agree(group: ProcessGroup, backend: str, request: backends.Request) -> Decision:
    """Exchanges the workers' GPUs, and logs and returns the decision.

    Runs on: every worker, before TensorFlow initializes its devices.
    """
    workers = _exchange(group, backend)
    decision = decide(workers, request)
    if decision.hides_gpus:
        try:
            tf.config.set_visible_devices([], "GPU")
        except RuntimeError as error:
            logging.info("Could not hide the GPUs: %s", error)
        if kept := [worker.task for worker in _exchange(group, backend) if worker.gpus]:
            raise errors.ConfigurationMismatchError(
                f"Only some workers have a GPU, and TensorFlow already uses that of {kept[0]}. Give every worker a "
                "GPU, or create the strategy before any tensor, so that all workers can train on their CPUs.",
                field="devices",
            )
    if decision.message and group.rank == 0:
        logging.log_first_n(logging.WARNING if decision.is_warning else logging.INFO, decision.message, 1)
    return decision


def _exchange(group: ProcessGroup, backend: str) -> list[Worker]:
    ordinals = [gpus.ordinal_of(gpu) for gpu in tf.config.get_visible_devices("GPU")]
    own = Worker(
        task=group.task_names[group.rank],
        backend=backend,
        gpus=gpu_identity.identify(ordinals),
        num_devices=local_devices.num_logical("GPU" if ordinals else "CPU"),
        has_share=bool(gpus.shares(len(ordinals))),
    )
    records = task_comparison.gather(group, vars(own), name="strategy/gpus")
    return [Worker(**{**record, "gpus": [Gpu(*gpu) for gpu in record["gpus"]]}) for record in records]
