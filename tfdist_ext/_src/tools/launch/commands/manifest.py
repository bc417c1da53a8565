"""`tfdist-ext manifest`: how do I tell Kubernetes or Slurm to run my script?"""

from __future__ import annotations

import argparse
import dataclasses
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from tfdist_ext._src.base import json_input
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.commands.defaults import Default, given
from tfdist_ext._src.tools.launch.commands.run import secret_of_job, worker_range
from tfdist_ext._src.tools.launch.jobs.plan import SETTINGS_EXCLUDE_PS, job_shape
from tfdist_ext._src.tools.launch.manifests import jobset, kubernetes, slurm, tfjob
from tfdist_ext._src.tools.launch.manifests.pod_template import PodTemplate
from tfdist_ext._src.tools.launch.manifests.pods import Pods
from tfdist_ext._src.tools.launch.manifests.request import MAX_REQUEUES, Request
from tfdist_ext._src.tools.launch.tuning import host_gpus, settings_file
from tfdist_ext._src.tools.launch.tuning.host import Host
from tfdist_ext._src.tools.launch.tuning.settings import worker_runtime

_KINDS = {"job": kubernetes.objects, "jobset": jobset.objects, "tfjob": tfjob.objects}
_EPILOG = """\
Prints the manifest without submitting it. Use the same script as with `tfdist-ext run`.

  tfdist-ext manifest kubernetes --workers 4 --ps 2 --image registry/train -- python train.py | kubectl apply -f -
  tfdist-ext manifest slurm --workers 4 --gpus 1 -- python train.py > job.sh && sbatch job.sh
"""


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: `kubernetes` or `slurm`, flags, `--`, and the command that every task runs.

    Returns:
        The exit code.
    """
    parser = _parser()
    own, command = _split(list(argv))
    arguments = parser.parse_args(own)
    try:
        bounds = worker_range(arguments.elastic)
        if bounds is not None and arguments.engine == "slurm":
            raise ValueError(
                "--elastic is unsupported on Slurm, where all tasks restart together; use --max-restarts instead"
            )
        request = Request(
            elastic=bounds,
            shape=job_shape(
                given(arguments.workers),
                max_workers=None if bounds is None else bounds.max_workers,
                chief=arguments.chief,
                num_ps=arguments.ps,
                evaluator=arguments.evaluator,
            ),
            command=tuple(command),
            name=arguments.name,
            cpus=int(arguments.cpus),
            memory=arguments.memory,
            gpus=arguments.gpus,
            max_restarts=arguments.max_restarts,
            grace_seconds=arguments.grace_seconds,
            max_requeues=arguments.max_requeues if arguments.engine == "slurm" else 0,
            heterogeneous=arguments.engine == "slurm" and arguments.heterogeneous,
            mpi=arguments.mpi if arguments.engine == "slurm" else None,
            trusted_network=arguments.trusted_network,
            protect_traffic=arguments.protect_traffic or bool(arguments.ps and not arguments.trusted_network),
        )
        request, notes = _with_settings(request, arguments)
        text = (
            slurm.script(request) if arguments.engine == "slurm" else _kubernetes(request, arguments, notes)
        )
    except ValueError as error:
        parser.error(str(error))
    for note in (*notes, *_notes(request, arguments)):
        sys.stderr.write(f"tfdist-ext manifest: {note}\n")
    sys.stdout.write(text)
    return 0


def _with_settings(request: Request, arguments: argparse.Namespace) -> tuple[Request, list[str]]:
    """Applies `--settings`. The scheduler places and pins the tasks, so each counts as a host with one worker."""
    if arguments.settings is None:
        return request, []
    if request.shape.num_ps:
        raise ValueError(SETTINGS_EXCLUDE_PS)
    tuned = settings_file.read(arguments.settings)
    if tuned.gpus is not None and tuned.uses_gpus != bool(request.gpus):
        hardware, change = ("GPUs", "add") if tuned.uses_gpus else ("CPUs", "remove")
        raise ValueError(f"the settings were tuned on {hardware}; remove --settings, or {change} --gpus")
    cpus = given(arguments.cpus) or tuned.cpus_per_worker or request.cpus
    tuned, ignored = tuned.for_hosts(request.shape.num_trainers)
    settings, notes = tuned.adapted(1, cpus, tuned.gpus)
    notes += ignored
    if tuned.uses_gpus:
        notes.append(f"The settings were tuned on one host with {host_gpus.describe(tuned.gpus or ())}.")
    if given(arguments.workers) is None and request.shape.num_trainers != tuned.settings.num_workers:
        notes.append(
            f"The worker count of the settings ({tuned.settings.num_workers}) is for one host, and is not used. "
            f"This job has {request.shape.num_trainers}; pass --workers to choose."
        )
    if settings.mpi:
        notes.append("The setting `mpi` is for `tfdist-ext run` on one host, and is not used.")
    runtime = worker_runtime(settings, 0, host=Host(num_cpus=cpus), inherited={})
    return dataclasses.replace(request, cpus=cpus, variables=runtime.variables), notes


def _notes(request: Request, arguments: argparse.Namespace) -> Iterator[str]:
    shape, engine = request.shape, arguments.engine
    if request.elastic is not None and not shape.num_ps and arguments.volume is None:
        result = "may repeat the end of training" if arguments.kind == "jobset" else "fails the Job"
        yield (
            f"Without --volume, a pod that starts after training has finished cannot learn that, and {result}. "
            "Add a shared volume."
        )
    if request.mpi is not None and not request.trusted_network:
        yield (
            "MPI traffic is not authenticated, so it is disabled between hosts. Add --trusted-network if only "
            "trusted hosts can reach the tasks."
        )
    if request.heterogeneous:
        yield (
            "The chief and the parameter servers form a component without GPUs, which needs a node of its own. "
            "Add options such as --partition to both components of the script."
        )
    elif request.gpus and shape.num_ps and engine == "slurm":
        yield (
            f"Slurm gives all tasks the same resources, so the {request.gpus * (shape.num_ps + 1)} GPUs of the chief "
            "and the parameter servers will stay idle. Pass --heterogeneous to request GPUs for workers only."
        )
    if request.gpus > 1 and shape.num_ps:
        yield (
            f"A worker of parameter servers computes on one GPU, so {request.gpus - 1} of each will stay idle. Pass "
            "--gpus 1 and more workers."
        )
    if (
        request.gpus
        and not shape.num_ps
        and shape.num_workers + shape.chief > 1
        and not request.trusted_network
    ):
        yield (
            "GPU workers use TensorFlow's unauthenticated collectives, which are disabled between hosts unless "
            "the script allows them. Add --trusted-network if only trusted hosts can reach the tasks."
        )


def _kubernetes(request: Request, arguments: argparse.Namespace, notes: list[str]) -> str:
    template = PodTemplate()
    if (path := arguments.pod_template) is not None:
        try:
            template = PodTemplate.parse(json_input.read_text(path))
        except OSError as error:
            raise ValueError(f"--pod-template {path}: {error.strerror}") from None
        except ValueError as error:
            raise ValueError(f"--pod-template {path}: {error}") from None
    if arguments.queue is not None and (request.elastic is not None or request.shape.num_ps):
        notes.append(
            "This job can continue without a worker, but Kueue 0.19 by default evicts a job whose pods are not all "
            "ready for 30 minutes. To prevent that, set `waitForPodsReady.recoveryTimeout` to 0s in Kueue's "
            "configuration."
        )
    # The manifest may be applied in any namespace, so no name identifies its job, and each one gets a new secret.
    secret = secret_of_job()
    if len(secret) < environment.MIN_SECRET_LENGTH:
        raise ValueError(
            f"{environment.CLUSTER_SECRET} must have at least {environment.MIN_SECRET_LENGTH} characters; "
            "unset it, or generate one with `openssl rand -hex 32`"
        )
    pods = Pods(
        image=arguments.image,
        volume=arguments.volume,
        secret=secret,
        template=template,
        queue=arguments.queue,
    )
    return as_yaml(_KINDS[arguments.kind](request, pods))


def as_yaml(documents: Sequence[dict[str, Any]]) -> str:
    """Writes objects of Kubernetes as people read them.

    Args:
        documents: Plain data.

    Returns:
        YAML, a document each. String values are quoted, because Kubernetes reads `1e-3`, `0o17` and `y` as numbers
        and booleans, although PyYAML does not.

    Raises:
        ValueError: A string is not valid Unicode.
    """
    import yaml

    class Dumper(yaml.SafeDumper):
        def ignore_aliases(self, data: Any) -> bool:
            """What is the same twice is written twice."""
            return True

    def quoted(dumper: Dumper, value: str) -> yaml.Node:
        try:
            value.encode()
        except UnicodeEncodeError:
            raise ValueError("Kubernetes requires the command, flags and secret to be valid UTF-8") from None
        return dumper.represent_scalar("tag:yaml.org,2002:str", value, style='"')

    def with_plain_keys(dumper: Dumper, value: dict[str, Any]) -> yaml.Node:
        node = dumper.represent_dict(value)
        for key, _ in node.value:
            key.style = None
        return node

    Dumper.add_representer(str, quoted)
    Dumper.add_representer(dict, with_plain_keys)
    return yaml.dump_all(documents, Dumper=Dumper, sort_keys=False, width=2**20, explicit_start=True)


def _split(argv: list[str]) -> tuple[list[str], list[str]]:
    position = argv.index("--") if "--" in argv else len(argv)
    return argv[:position], argv[position + 1 :]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext manifest",
        description="Generates a scheduler manifest that runs a command as every task of a cluster.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    engines = parser.add_subparsers(dest="engine", required=True, metavar="kubernetes|slurm")
    of_kubernetes = engines.add_parser("kubernetes", help="Jobs, a JobSet or a TFJob", allow_abbrev=False)
    of_kubernetes.add_argument(
        "--image", required=True, help="container image with the script and this package"
    )
    of_kubernetes.add_argument(
        "--kind",
        choices=tuple(_KINDS),
        default="job",
        help="plain Jobs (default), a JobSet, which restarts and ends as a unit, or Kubeflow's TFJob",
    )
    of_kubernetes.add_argument(
        "--pod-template",
        metavar="FILE",
        help="YAML with a pod's `metadata` and `spec`, which are merged into the generated pods",
    )
    of_kubernetes.add_argument("--queue", metavar="NAME", help="Kueue's local queue that admits the job")
    of_kubernetes.add_argument(
        "--volume",
        metavar="CLAIM:/PATH",
        help="shared writable volume claim for checkpoints, and its mount path",
    )
    of_slurm = engines.add_parser("slurm", help="a batch script for sbatch", allow_abbrev=False)
    of_slurm.add_argument(
        "--max-requeues",
        type=int,
        default=MAX_REQUEUES,
        metavar="N",
        help=f"maximum requeues after a time limit or preemption (default {MAX_REQUEUES})",
    )
    of_slurm.add_argument(
        "--heterogeneous",
        action="store_true",
        help="with --ps and --gpus, allocate the chief and the servers on other nodes, without GPUs",
    )
    of_slurm.add_argument(
        "--mpi",
        nargs="?",
        const="pmix",
        metavar="PLUGIN",
        help="send the collectives through MPI, which srun starts with this plugin (default pmix; pmi2 for MPICH)",
    )
    for engine in (of_kubernetes, of_slurm):
        _add_shape(engine)
    return parser


def _add_shape(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--workers",
        type=int,
        default=Default(2),
        metavar="N",
        help="number of workers (default 2, or MAX with --elastic)",
    )
    add(
        "--elastic",
        metavar="MIN:MAX",
        help="continue with MIN to MAX workers while failed pods restart; Kubernetes Jobs and JobSets only",
    )
    add(
        "--chief",
        action="store_true",
        help="add a chief that also trains; jobs with --ps always have a coordinating chief",
    )
    add("--ps", type=int, default=0, metavar="N", help="number of parameter servers (default 0)")
    add("--evaluator", action="store_true", help="add an evaluator, which runs alone outside the cluster")
    add("--name", default="train", help="name of the job (default train)")
    add(
        "--cpus", type=int, default=Default(1), metavar="N", help="CPUs of each task (default 1, or as tuned)"
    )
    add("--settings", metavar="FILE", help="runtime settings from `tfdist-ext tune`")
    add("--memory", metavar="8Gi", help="memory of each task, in Mi or Gi (default: the scheduler's)")
    add(
        "--gpus",
        type=int,
        default=0,
        metavar="N",
        help="GPUs per task (default 0). Parameter servers and their chief get none; on Slurm that needs "
        "--heterogeneous",
    )
    add(
        "--trusted-network",
        action="store_true",
        help="allow unauthenticated traffic between hosts: GPU workers need it, and parameter servers omit TLS",
    )
    add(
        "--protect-traffic",
        action="store_true",
        help="use TLS with parameter servers even on a trusted network",
    )
    add(
        "--max-restarts",
        type=int,
        default=3,
        metavar="R",
        help="restarts after a failure: of each task of a Kubernetes Job, per task on average in a TFJob, "
        "or of all tasks together in a JobSet and on Slurm (default 3)",
    )
    add(
        "--grace-seconds",
        type=int,
        default=120,
        metavar="S",
        help="seconds to save a checkpoint after SIGTERM (default 120)",
    )
