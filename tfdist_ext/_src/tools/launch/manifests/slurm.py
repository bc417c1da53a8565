"""Generates the batch script of a Slurm job.

`srun` starts the tasks, which derive the cluster from its variables. The exit code of `srun` is the highest of all
tasks, so it says neither which task failed first nor whether that matters. Each task therefore reports its exit on
standard error, and the script applies `cluster.outcome` to these reports. This needs only bash, and no shared files.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Sequence

from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.lifecycle.outcome import Action, Response, Role
from tfdist_ext._src.tools.launch.manifests.request import Request

_SCRIPT = r"""#!/bin/bash
{options}

# Tasks accept connections only from peers that have this secret.
export {secret}="${{{secret}:-$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')}}"
# The task types, in the order of Slurm's ranks.
export {jobs}={listed}
export PYTHONUNBUFFERED=1
{variables}
# Whether the exit of a rank decides the job's outcome, and whether the rank restarts alone instead.
decides() {{ (({deciding})); }}
restarts_alone() {{ (({replaceable})); }}

# Runs one task, and reports its exit to `supervise`.
task() {{
  local code stopping=0 failures=0
  # Slurm signals the command too.
  trap 'stopping=1' TERM INT
  trap : HUP USR1 USR2
  # Like srun, find the command in the working directory too.
  if [[ -x $1 ]] && ! type -P -- "$1" > /dev/null; then set -- "./$1" "${{@:2}}"; fi
  while true; do
    "$@"
    code=$?
    restarts_alone "$SLURM_PROCID" || break
    case $code in
      0 | {invalid}) break ;;
      {uncounted}) ;;
      *) ((failures++ < {max_restarts})) || break ;;
    esac
    if ((!stopping)); then sleep 1; fi
    if ((stopping)); then exit "$code"; fi
    echo "tfdist-ext: restarting task $SLURM_PROCID alone after exit code $code" >&2
  done
  echo "tfdist-ext: task $SLURM_PROCID ended with exit code $code" >&2
  exit "$code"
}}
export -f restarts_alone task

# Passes on srun's standard error, stops the tasks once the outcome is known, and returns the deciding exit code.
supervise() {{
  local LC_ALL=C line='' part rank code step status=1 cause='' stop_at='' kill_at=''
  local trained=0 deciding={num_deciding} workers={num_replaceable}
  local report='^(.*)tfdist-ext: task ([0-9]+) ended with exit code ([0-9]+)$'
  trap '' TERM  # Without a reader, srun would kill tasks that are saving.
  while true; do
    if [[ $stop_at && ! $kill_at ]] && ((SECONDS >= stop_at)); then
      scancel --quiet --signal=TERM "$SLURM_JOB_ID"
      kill_at=$((SECONDS + {grace_seconds}))
    elif [[ $kill_at ]] && ((SECONDS >= kill_at)); then
      kill "$step"  # srun kills the remaining tasks.
      kill_at=$((SECONDS + 10))
    fi
    IFS= read -r ${{stop_at:+-t 1}} part || {{ (($? > 128)) && line+=$part && continue; }} || break
    part=$line$part line=''
    case $part in
      'tfdist-ext: srun started as '*) step=${{part##* }} && continue ;;
      *'tfdist-ext: srun returned '*) status=${{part##* }} && break ;;
    esac
    if ! [[ $part =~ $report ]]; then printf '%s\n' "$part" >&2 && continue; fi
    rank=${{BASH_REMATCH[2]}} code=${{BASH_REMATCH[3]}}
    if ((code == 0)); then
      printf %s "${{BASH_REMATCH[1]}}" >&2
      if ((rank == 0)); then trained=1; fi
      if decides "$rank" && ((--deciding == 0)); then stop_at=$((SECONDS + {wait_seconds})); fi
      continue
    fi
    printf '%s\n' "$part" >&2
    # Later exits are consequences.
    if [[ $stop_at ]] && ((SECONDS >= stop_at)); then continue; fi
    if ((trained)) && ! decides "$rank"; then continue; fi
    case $code in
      {invalid}) ;;
      # The job continues without a worker that has used up its restarts, unless that was the last one.
      *) if restarts_alone "$rank" && ((--workers > 0)); then continue; fi ;;
    esac
    case $code in
      # Another task has failed, and its own exit may follow.
      {consequences}) cause=${{cause:-$code}} stop_at=${{stop_at:-$((SECONDS + {wait_seconds}))}} ;;
      *) cause=$code stop_at=$SECONDS ;;
    esac
  done
  if ((deciding == 0)); then return 0; fi
  return "${{cause:-$status}}"
}}

# If Slurm ends the job, exit only once the tasks have, so that the log is complete.
trap 'exit {preempted}' TERM
for ((attempt = 0; attempt <= {max_restarts}; attempt++)); do
  export {restarts}=$((attempt + ${{SLURM_RESTART_COUNT:-0}}))
  {{
    {{
      srun {step_options} \
        bash -c 'task "$@"' task {command} 2>&1 >&3 3>&- &
      echo "tfdist-ext: srun started as $!"
      wait $!
      echo "tfdist-ext: srun returned $?"
    }} | supervise
  }} 3>&1
  code=$?
  case $code in
    0 | {invalid}) exit $code ;;
    # A time limit or preemption. Tasks without checkpoints exit with the same code, so requeues are limited.
    {preempted})
      if ((${{SLURM_RESTART_COUNT:-0}} >= {max_requeues})); then
        echo "tfdist-ext: reached --max-requeues {max_requeues}; submit the job again to resume it" >&2
        exit $code
      fi
      scontrol requeue "$SLURM_JOB_ID" && exit 0
      ;;
  esac
  echo "tfdist-ext: attempt $((attempt + 1)) of {attempts} ended with exit code $code" >&2
  sleep 1  # A signal for this attempt must not reach the next one.
done
exit $code
"""


def script(request: Request) -> str:
    """Returns a batch script for `sbatch`.

    Args:
        request: The job.
    """
    command = _quoted(request.command)
    if ":" in request.command:
        # srun reads a lone colon as the separator of a heterogeneous step, even among the command's arguments.
        command = _quoted(["bash", "-c", f"exec {command}"])
    components = _components(request)
    counts = {job: count for component in components for job, count in component.items()}
    deciding, replaceable = (_ranks(counts, role) for role in (Role.DECIDING, Role.REPLACEABLE))
    return _SCRIPT.format(
        options="\n#SBATCH hetjob\n".join(
            "\n".join(f"#SBATCH --{option}" for option in _options(request, component))
            for component in components
        ),
        secret=environment_lib.CLUSTER_SECRET,
        jobs=environment_lib.SLURM_JOBS,
        restarts=environment_lib.RESTART_COUNT,
        listed=",".join(f"{job}={count}" for job, count in counts.items()),
        variables="".join(f"export {assignment}\n" for assignment in _assignments(request)),
        deciding=_is_among(deciding),
        replaceable=_is_among(replaceable),
        num_deciding=sum(map(len, deciding)),
        num_replaceable=sum(map(len, replaceable)),
        invalid=_pattern(outcome.codes_for(Role.DECIDING, Response(Action.END_JOB))),
        uncounted=_pattern(outcome.codes_for(Role.REPLACEABLE, Response(Action.RESTART_TASK))),
        consequences=_pattern(outcome.CONSEQUENCE_CODES),
        preempted=outcome.PREEMPTED,
        wait_seconds=round(outcome.CAUSE_WAIT_SECONDS),
        grace_seconds=request.grace_seconds,
        command=command,
        max_restarts=request.max_restarts,
        attempts=request.max_restarts + 1,
        max_requeues=request.max_requeues,
        step_options=" ".join(_step_options(request)),
    )


def _ranks(counts: dict[str, int], role: Role) -> list[range]:
    """Returns the ranks of the tasks with a role, for each task type."""
    ranks, first = [], 0
    for job, count in counts.items():
        if outcome.role_of(job, has_ps="ps" in counts) is role:
            ranks.append(range(first, first + count))
        first += count
    return ranks


def _is_among(ranks: Sequence[range]) -> str:
    return " || ".join(f"$1 >= {one.start} && $1 < {one.stop}" for one in ranks) or "0"


def _pattern(codes: Iterable[int]) -> str:
    return " | ".join(map(str, codes))


def _assignments(request: Request) -> list[str]:
    switches = {
        f"{environment_lib.TRUSTED_NETWORK}=1": request.trusted_network,
        f"{environment_lib.PROTECT_TRAFFIC}=1": request.protect_traffic,
        f"{mpirun.ALL_REDUCE}=mpi": request.mpi is not None,
    }
    defaults = [f'{name}="${{{name}:-{value}}}"' for name, value in request.variables.items()]
    return defaults + [assignment for assignment, is_set in switches.items() if is_set]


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
        # The script stops the tasks. A site's defaults would kill them while they save or export.
        "--kill-on-bad-exit=0",
        "--wait=0",
        # srun inherits `sbatch --export=NONE`, and would drop the variables and the function that the script exports.
        "--export=ALL",
        # From Slurm 22.05 to 23.11, srun does not inherit this from sbatch.
        f'--cpus-per-task="${{SLURM_CPUS_PER_TASK:-{request.cpus}}}"',
    ]
    if request.gpus and not request.shape.num_ps:
        # NCCL fails between tasks of a node that cannot see each other's GPUs. `own_gpus` divides them instead.
        options.append("--gpu-bind=none")
    if request.mpi is not None:
        options.append(f"--mpi={request.mpi}")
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
