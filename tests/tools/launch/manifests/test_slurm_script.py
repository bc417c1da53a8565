"""The batch script of `manifest slurm`, with stand-ins for Slurm's commands and shell programs as tasks."""

import dataclasses
import os
import subprocess

import pytest

from tests.tools.launch.arguments import ARGUMENTS
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.tools.launch.commands import manifest
from tfdist_ext.cluster import from_slurm

pytestmark = pytest.mark.processes
SCRIPT = ["--", "python", "train.py", "--name", "a b"]
FULL = ["--workers", "3", "--ps", "2", "--evaluator", "--gpus", "2", "--memory", "8Gi", "--cpus", "4"]
COMMANDS = {
    # Each task is a process group. Like the real one, it returns the highest exit code, and kills its tasks on SIGTERM.
    "srun": r"""
        echo "$TFDIST_RESTART_COUNT $*" | head -n 1 >> asked
        export=${SLURM_EXPORT_ENV:-ALL} highest=0
        while [[ $1 == --* ]]; do if [[ $1 == --export=* ]]; then export=${1#*=}; fi; shift; done
        if [[ $export != ALL ]]; then set -- -i "PATH=$PATH" "$@"; fi
        for word; do if [[ $word == : ]]; then exit 2; fi; done
        trap 'rm tasks; kill -KILL -- "${tasks[@]/#/-}" "${tasks[@]}" 2> /dev/null; exit 137' TERM
        for ((rank = 0; rank < $NUM_TASKS; rank++)); do
          SLURM_PROCID=$rank setsid bash -c 'until [[ -e tasks ]]; do sleep 0.01; done; exec env "$@"' - "$@" &
          tasks+=($!)
        done
        echo "${tasks[@]/#/-}" > tasks.new && mv tasks.new tasks
        for task in "${tasks[@]}"; do wait "$task"; code=$?; ((code > highest)) && highest=$code; done
        rm tasks
        exit $highest
    """,
    "scancel": "{ kill -TERM -- $(cat tasks); } 2> /dev/null",
    "scontrol": 'echo "$*" >> requeued',
    # Skips the pauses before restarts.
    "sleep": 'if [[ $1 != 1 ]]; then exec /bin/sleep "$1"; fi',
}
# A task's start is logged, and `await N TEXT` waits until the log has N such lines.
TASK = r"""
await() { until (($(grep -c "$2" log) >= $1)); do sleep 0.02; done; }
rank=$SLURM_PROCID attempt=$TFDIST_RESTART_COUNT
echo "start $attempt $rank" >> log
starts=$(grep -c "start $attempt $rank" log)
"""


@pytest.fixture
def printed(capsys):
    def call(*argv):
        assert manifest.main(argv) == 0
        return capsys.readouterr().out

    return call


@dataclasses.dataclass
class Job:
    code: int
    output: bytes
    log: str
    asked: list
    requeued: bool


@pytest.fixture
def run(printed, tmp_path, monkeypatch):
    monkeypatch.setattr(outcome, "CAUSE_WAIT_SECONDS", 0)
    (tmp_path / "bin").mkdir()
    for name, text in COMMANDS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)

    def call(*argv, num_tasks=1, **variables):
        script = printed("slurm", *argv)
        assert "\r" not in script
        path = f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}"
        variables |= {"PATH": path, "SLURM_JOB_ID": "7", "NUM_TASKS": str(num_tasks)}
        with (tmp_path / "log").open("ab") as log:
            ended = subprocess.run(
                ["bash", "-c", script],
                env=variables,
                cwd=tmp_path,
                stdout=subprocess.PIPE,
                stderr=log,
                timeout=120,
            )
        text, asked = ((tmp_path / name).read_text(errors="replace") for name in ("log", "asked"))
        return Job(ended.returncode, ended.stdout, text, asked.splitlines(), (tmp_path / "requeued").exists())

    return call


def tasks(*programs):
    """Returns a command with one program for each rank."""
    cases = "".join(f"{rank}) {program} ;;\n" for rank, program in enumerate(programs))
    return ["--", "bash", "-c", f"{TASK}case $rank in\n{cases}esac"]


WAITS = "sleep 600"
FREEZES = f"{{ trap '' TERM; echo frozen >> log; {WAITS}; }}"
SYNCHRONOUS, SERVERS = ["--workers", "2"], ["--workers", "2", "--ps", "1"]
CASES = {
    # The flags, the programs of the ranks, the job's exit code, its attempts, and whether it is requeued.
    "success": (SYNCHRONOUS, ["true", "true"], 0, 1, False),
    "one crash": (SYNCHRONOUS, [f"((attempt)) || {WAITS}", "((attempt))"], 0, 2, False),
    # The other task is stopped, and its higher code is not taken for a preemption.
    "every attempt crashes": (SYNCHRONOUS, [WAITS, "await 1 \"start $attempt 0\"; exit 3"], 3, 2, False),
    "invalid command": (SYNCHRONOUS, [WAITS, "await 1 'start 0 0'; no_such_command"], 127, 1, False),
    "preemption": (SYNCHRONOUS, ["exit 143", "exit 143"], 0, 1, True),
    "eviction during the export": (SYNCHRONOUS, ["await 1 'start 0 1'; kill -TERM $$", "true"], 0, 1, True),
    "freeze": (SYNCHRONOUS, ["((attempt)) || { await 1 frozen; exit 84; }", f"((attempt)) || {FREEZES}"], 0, 2, False),
    "a worker uses up its restarts": (SERVERS, ["await 1 'task 1 ended'", "exit 137", "true", "true"], 0, 1, False),
    "evictions are not counted": (
        SERVERS, ["await 4 'start 0 1'", "((starts == 4)) || exit 143", "true", "true"], 0, 1, False,
    ),
    "all workers use up their restarts": (SERVERS, [WAITS, "exit 5", "exit 5", WAITS], 5, 2, False),
    "a server crashes": (SERVERS, [WAITS, WAITS, WAITS, "await 4 \"start $attempt\"; exit 6"], 6, 2, False),
    "a worker outlives the chief": (SERVERS, ["await 4 start", WAITS, "true", "true"], 0, 1, False),
    "the evaluator fails": (
        [*SERVERS, "--evaluator"], ["true", "true", "true", "true", "exit 7"], 7, 2, False,
    ),
}  # fmt: skip


@pytest.mark.parametrize("case", CASES)
def test_the_outcome_of_a_job(run, case):
    flags, programs, *expected = CASES[case]
    job = run(
        "--max-restarts", "1", "--grace-seconds", "1", *flags, *tasks(*programs), num_tasks=len(programs)
    )
    assert [job.code, len(job.asked), job.requeued] == expected, job.log
    assert [line.split()[0] for line in job.asked] == [str(number) for number in range(len(job.asked))]


def test_the_cause_decides_even_if_its_victim_exits_first(run, monkeypatch):
    monkeypatch.setattr(outcome, "CAUSE_WAIT_SECONDS", 600)
    job = run(*tasks("exit 84", "await 1 'task 0 ended'; exit 143"), num_tasks=2)
    assert (job.code, len(job.asked), job.requeued) == (0, 1, True)


def test_an_export_is_not_cut_short(run):
    job = run("--grace-seconds", "0", *tasks("sleep 2.5; echo exported", "true"), num_tasks=2)
    assert (job.code, job.output) == (0, b"exported\n")


@pytest.mark.parametrize(("count", "expected"), [("19", (0, True)), ("20", (143, False))])
def test_requeues_are_limited(run, count, expected):
    job = run(*tasks("exit 143"), SLURM_RESTART_COUNT=count)
    assert (job.code, job.requeued) == expected and len(job.asked) == 1


def test_standard_error_passes_through(run):
    job = run("--workers", "1", "--", "bash", "-c", r"printf '  a\\b %%s\n\xff\nunfinished' >&2")
    assert (job.code, job.log) == (0, "  a\\b %s\n\ufffd\nunfinished")


@pytest.mark.parametrize("omitted", [":", None])
def test_arguments_are_passed_unchanged(run, omitted):
    arguments = [*(word for word in ARGUMENTS if word != omitted), os.fsdecode(b"\xff")]
    output = run("--", "printf", r"%s\0", *arguments).output
    assert output.split(b"\0")[:-1] == list(map(os.fsencode, arguments))


def test_a_command_in_the_working_directory_is_found(run, tmp_path):
    (tmp_path / "train.sh").write_text("#!/bin/sh\necho trained\n")
    (tmp_path / "train.sh").chmod(0o755)
    assert run("--", "train.sh").output == b"trained\n"


@pytest.mark.parametrize(
    ("flags", "name", "expected"),
    [
        ([], "TFDIST_EXT_TRUSTED_NETWORK", ""),
        (["--trusted-network"], "TFDIST_EXT_TRUSTED_NETWORK", "1"),
        (["--ps", "1"], "TFDIST_EXT_PROTECT_TRAFFIC", "1"),
        (["--ps", "1", "--trusted-network"], "TFDIST_EXT_PROTECT_TRAFFIC", ""),
        (["--ps", "1", "--trusted-network", "--protect-traffic"], "TFDIST_EXT_PROTECT_TRAFFIC", "1"),
        (["--ps", "1"], "TFDIST_EXT_SLURM_JOBS", "chief=1,worker=2,ps=1"),
        (["--mpi"], "TFDIST_EXT_ALL_REDUCE", "mpi"),
    ],
)
def test_variables_reach_the_tasks_even_after_sbatch_export_none(run, flags, name, expected):
    job = run(*flags, "--", "bash", "-c", f'printf %s "${name}"', SLURM_EXPORT_ENV="NONE")
    assert job.output.decode() == expected


def test_all_tasks_share_a_secret_that_is_not_in_the_script(run, printed):
    command = ["--", "printenv", "TFDIST_EXT_CLUSTER_SECRET"]
    first, second = run(*command, num_tasks=2).output.decode().split()
    assert first == second and len(first) == 64 and first not in printed("slurm", *command)


def test_the_options_of_srun(run):
    (asked,) = run("--cpus", "4", "--gpus", "1", "--mpi", "pmi2", "--", "true").asked
    assert {"--cpus-per-task=4", "--gpu-bind=none", "--mpi=pmi2"} <= set(asked.split())


def test_ranks_have_the_roles_that_the_tasks_derive(printed):
    script = printed("slurm", "--heterogeneous", *FULL, *SCRIPT).split("\n# Runs one task")[0]
    asks = "for r in {0..6}; do decides $r && echo decides || { restarts_alone $r && echo alone || echo -; }; done"
    listed, *roles = subprocess.check_output(
        ["bash", "-c", f"{script}\necho $TFDIST_EXT_SLURM_JOBS; {asks}"], text=True
    ).split()
    variables = {
        "SLURM_STEP_NODELIST": "n[1-7]", "SLURM_STEP_TASKS_PER_NODE": "1(x7)", "TFDIST_EXT_SLURM_JOBS": listed,
    }  # fmt: skip
    names = [str(from_slurm(environ={**variables, "SLURM_PROCID": str(rank)}).task) for rank in range(7)]
    # The component without GPUs comes first.
    assert list(zip(names, roles, strict=True)) == [
        ("chief:0", "decides"), ("ps:0", "-"), ("ps:1", "-"), ("worker:0", "alone"), ("worker:1", "alone"),
        ("worker:2", "alone"), ("evaluator:0", "decides"),
    ]  # fmt: skip


def test_slurm_is_asked_for_what_the_flags_say(printed):
    script = printed("slurm", "--heterogeneous", *FULL, "--name", "run", "--grace-seconds", "60", *SCRIPT)
    servers, workers = (
        dict(
            line.removeprefix("#SBATCH --").partition("=")[::2]
            for line in component.splitlines()
            if line.startswith("#SBATCH")
        )
        for component in script.split("#SBATCH hetjob\n")
    )
    for options in (servers, workers):
        assert options["job-name"] == "run" and options["signal"] == "TERM@60" and "requeue" in options
        assert (options["cpus-per-task"], options["mem-per-cpu"]) == ("4", "2048M")
    assert (servers["ntasks"], servers.get("gpus-per-task")) == ("3", None)
    assert (workers["ntasks"], workers["gpus-per-task"]) == ("4", "2")


def test_a_slurm_job_fits_one_node_by_default_and_reports_its_idle_gpus(capsys):
    assert manifest.main(["slurm", *FULL, *SCRIPT]) == 0
    script, notes = capsys.readouterr()
    assert "hetjob" not in script and "#SBATCH --ntasks=7\n" in script and "--gpus-per-task=2\n" in script
    assert "the 6 GPUs of the chief" in notes and "--heterogeneous" in notes


@pytest.mark.parametrize("flags", [["--ps", "1"], ["--gpus", "1"]])
def test_a_heterogeneous_job_needs_servers_and_gpus(capsys, flags):
    with pytest.raises(SystemExit, match="2"):
        manifest.main(["slurm", "--heterogeneous", *flags, *SCRIPT])
    assert "add --ps and --gpus" in capsys.readouterr().err


def test_protected_traffic_is_rejected_without_parameter_servers(capsys):
    with pytest.raises(SystemExit):
        manifest.main(["slurm", "--protect-traffic", *SCRIPT])
    assert "add --ps" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("flags", "note"),
    [
        ([], "Add --trusted-network"),
        (["--ps", "2", "--heterogeneous"], "component without GPUs"),
        (["--trusted-network"], ""),
    ],
)
def test_notes_about_gpus(capsys, flags, note):
    assert manifest.main(["slurm", "--gpus", "1", *flags, *SCRIPT]) == 0
    written = capsys.readouterr().err
    assert note in written and bool(written) == bool(note)
