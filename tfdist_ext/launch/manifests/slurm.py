"""What makes a training job of Slurm?

`srun` starts the tasks, and its variables tell each of them who it is: TF_CONFIG is not needed.
"""

from __future__ import annotations

import itertools
import os
import shlex
from collections.abc import Sequence

from tfdist_ext.cluster import environment as environment_lib
from tfdist_ext.cluster.completion import COMPLETION_FILE
from tfdist_ext.launch.manifests.request import Request

_SCRIPT = """\
#!/bin/bash
{options}

# Tasks let nobody in who does not have this.
export {secret}="${{{secret}:-$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \\n')}}"
# What Slurm's tasks do, in the order of their numbers.
export {jobs}={listed}
export PYTHONUNBUFFERED=1
{variables}{trusted_network}{protect_traffic}{worker}
for ((attempt = 0; attempt <= {max_restarts}; attempt++)); do
  export {restarts}=$((attempt + ${{SLURM_RESTART_COUNT:-0}})){completion}
  # Who loses a partner ends by itself. Ended by srun instead, it would look as if it had been asked to save.
  srun {step_options} {command}
  code=$?
  case $code in
    0) exit 0 ;;
    # The command itself is wrong.
    2 | 126 | 127) exit $code ;;
    # A time limit or preemption. Tasks without checkpoints exit with the same code, so requeues are limited.
    143)
      if ((${{SLURM_RESTART_COUNT:-0}} >= {max_requeues})); then
        echo "tfdist-ext: reached --max-requeues {max_requeues}; submit the job again to resume it" >&2
        exit $code
      fi
      scontrol requeue "$SLURM_JOB_ID" && exit 0
      ;;
  esac
  echo "tfdist-ext: attempt $((attempt + 1)) of {attempts} ended with exit code $code" >&2
done
exit $code
"""
_WORKER = """
# A worker that dies is started again alone, and meanwhile the others go on. What else fails ends the attempt.
task() {{
  trap : TERM  # Wait for what it does about SIGTERM.
  for ((again = 0; ; again++)); do
    "$@"
    code=$?
    if ((SLURM_PROCID < {first} || SLURM_PROCID > {last} || again == {max_restarts})); then exit $code; fi
    # It has served to the end, the chief is gone, or somebody wants it to end.
    case $code in 0 | 2 | 8[123] | 126 | 127 | 130 | 143) exit $code ;; esac
  done
}}
export -f task
# A worker that restarts after the chief has finished finds that recorded here.
completions="$PWD/.tfdist-ext-$SLURM_JOB_ID"
trap 'rm -rf "$completions"' EXIT
"""
_COMPLETION = f'\n  export {COMPLETION_FILE}="$completions/${{SLURM_RESTART_COUNT:-0}}-$attempt"'


def script(request: Request) -> str:
    """Returns a batch script for `sbatch`.

    Args:
        request: The job.
    """
    has_ps = bool(request.shape.num_ps)
    command = _quoted(request.command)
    if ":" in request.command:
        # srun reads a lone colon as the separator of a heterogeneous step, even among the command's arguments.
        command = _quoted(["bash", "-c", f"exec {command}"])
    components = _components(request)
    counts = {job: count for component in components for job, count in component.items()}
    first = sum(itertools.islice(counts.values(), list(counts).index("worker"))) if "worker" in counts else 0
    return _SCRIPT.format(
        options="\n#SBATCH hetjob\n".join(
            "\n".join(f"#SBATCH --{option}" for option in _options(request, component))
            for component in components
        ),
        secret=environment_lib.CLUSTER_SECRET,
        jobs=environment_lib.SLURM_JOBS,
        restarts=environment_lib.RESTART_COUNT,
        listed=",".join(f"{job}={count}" for job, count in counts.items()),
        worker=_WORKER.format(
            first=first, last=first + request.shape.num_workers - 1, max_restarts=request.max_restarts
        )
        if has_ps
        else "",
        command=f"bash -c 'task \"$@\"' task {command}" if has_ps else command,
        max_restarts=request.max_restarts,
        attempts=request.max_restarts + 1,
        max_requeues=request.max_requeues,
        step_options=" ".join(_step_options(request)),
        completion=_COMPLETION if has_ps else "",
        variables="".join(
            f'export {name}="${{{name}:-{value}}}"\n' for name, value in request.variables.items()
        ),
        trusted_network=f"export {environment_lib.TRUSTED_NETWORK}=1\n" if request.trusted_network else "",
        protect_traffic=f"export {environment_lib.PROTECT_TRAFFIC}=1\n" if request.protect_traffic else "",
    )


def _components(request: Request) -> list[dict[str, int]]:
    """Groups the tasks into the components of the job. All tasks of a component get the same resources."""
    if not request.heterogeneous:
        return [request.counts]
    components: dict[int, dict[str, int]] = {}
    for job, count in request.counts.items():
        components.setdefault(request.gpus_of(job), {})[job] = count
    return list(components.values())


def _quoted(command: Sequence[str]) -> str:
    """Quotes a command for bash. Unprintable arguments are escaped, because sbatch rejects scripts with CRLF."""

    def escaped(word: str) -> str:
        return "$'" + "".join(f"\\x{byte:02x}" for byte in os.fsencode(word)) + "'"

    return " ".join(shlex.quote(word) if word.isprintable() else escaped(word) for word in command)


def _step_options(request: Request) -> list[str]:
    options = [
        "--distribution=block",
        "--kill-on-bad-exit=0",
        # srun inherits `sbatch --export=NONE`, and would drop the variables and the function that the script exports.
        "--export=ALL",
        # From Slurm 22.05 to 23.11, srun does not inherit this from sbatch.
        f'--cpus-per-task="${{SLURM_CPUS_PER_TASK:-{request.cpus}}}"',
    ]
    if request.gpus and not request.shape.num_ps:
        # NCCL fails between tasks of a node that cannot see each other's GPUs. `own_gpus` divides them instead.
        options.append("--gpu-bind=none")
    if len(_components(request)) > 1:
        options.append("--het-group=0,1")
    return options


def _options(request: Request, counts: dict[str, int]) -> list[str]:
    options = [
        f"job-name={request.name}",
        f"ntasks={sum(counts.values())}",
        f"cpus-per-task={request.cpus}",
        "requeue",
        "open-mode=append",
        # To the tasks alone: this script lives on.
        f"signal=TERM@{request.grace_seconds}",
    ]
    if request.memory_megabytes is not None:
        options.append(f"mem-per-cpu={-(-request.memory_megabytes // request.cpus)}M")
    if gpus := max(map(request.gpus_of, counts)):
        options.append(f"gpus-per-task={gpus}")
    return options
