"""How do I run a function as every task of a cluster that Ray gives me?

Ray finds places, passes output on and tells of lost hosts; what a failure means is decided as by `tfdist-ext run`.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tfdist_ext._src.base import operating_system
from tfdist_ext._src.base.errors import StartupTimeoutError, TaskFailedError
from tfdist_ext._src.cluster.host import gpus
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.commands.run import secret_of_job
from tfdist_ext._src.tools.launch.jobs.plan import (
    INTRA_OP,
    OPEN_MP,
    JobShape,
    job_shape,
    plan_environments,
    tasks_with_address,
)
from tfdist_ext._src.tools.launch.jobs.ray_place import Place
from tfdist_ext._src.tools.launch.supervision.decisions import Rules
from tfdist_ext._src.tools.launch.supervision.elastic_decisions import WorkerRange
from tfdist_ext._src.tools.launch.supervision.elastic_supervisor import (
    DEFAULT_MAX_RESTARTS,
    ElasticSupervisor,
)
from tfdist_ext._src.tools.launch.supervision.restarts import RestartRules
from tfdist_ext._src.tools.launch.supervision.supervisor import Supervisor

# As if a signal had killed the task: its host is gone.
_LOST = -9
# One call waits for news, others come meanwhile.
_CALLS_AT_ONCE = 4
# An actor whose host is gone does not answer.
_CLOSING_SECONDS = 5.0
_ANSWER_SECONDS = 30.0


def run(
    function: Callable[..., Any],
    arguments: Sequence[Any] = (),
    *,
    workers: int | None = None,
    ps: int = 0,
    chief: bool = False,
    evaluator: bool = False,
    resources: Mapping[str, float] | Mapping[str, Mapping[str, float]] | None = None,
    elastic: tuple[int, int] | None = None,
    max_restarts: int | None = None,
    worker_restarts: int = 3,
    evaluator_timeout_seconds: float = 600.0,
    start_timeout_seconds: float = 600.0,
) -> Any:
    """Runs a function on every task of a cluster and returns the chief's result.

    Each task is a separate process with TF_CONFIG and a shared secret, so the function creates its strategy as under
    `tfdist-ext run`. Output is prefixed with the task name. After a restart, training resumes from its last
    checkpoint if all hosts can access it.

    Runs on: the Ray driver. Without a prior `ray.init`, Ray connects to a cluster or starts a local one.

    Args:
        function: The training function. Ray pickles it, so create or import its dependencies inside it.
        arguments: Positional arguments for it.
        workers: Tasks of type worker; 2 by default, or MAX in an elastic job.
        ps: Parameter server tasks. If positive, a coordinating chief is added.
        chief: Whether there is a chief, which trains.
        evaluator: Whether there is an evaluator.
        resources: Ray resources per task: `{"CPU": 4, "GPU": 1}`; or per task type, for instance
            `{"worker": {"CPU": 4}, "ps": {"CPU": 1}}`. `"memory"` is in bytes. One CPU by default. In the first
            form, parameter servers and their chief get no GPU.
        elastic: `(MIN, MAX)` workers, as in `tfdist-ext run --elastic`: training continues while failed workers
            restart. Any `workers` beyond MAX are spares.
        max_restarts: Maximum restarts of all tasks after a failure; 0 by default, or 3 in an elastic job.
        worker_restarts: Maximum restarts of each worker in an elastic or parameter server job.
        evaluator_timeout_seconds: How long the evaluator may run after training.
        start_timeout_seconds: How long to wait for resources.

    Returns:
        The result on the chief, or else on worker 0; None if that task called `sys.exit`. In an elastic synchronous
        job, the result of the first worker whose function returned.

    Raises:
        TaskFailedError: A task failed, and restarts are used up.
        StartupTimeoutError: Ray lacks the resources for all tasks.
        ValueError: The job configuration is invalid.

    Example:
        >>> history = run(train, workers=4, resources={"CPU": 2})  # doctest: +SKIP
    """
    operating_system.require_posix()
    import ray

    if elastic is not None and not (isinstance(elastic, (tuple, list)) and len(elastic) == 2):
        raise ValueError(f"Argument `elastic` must be (MIN, MAX), such as (2, 4); received {elastic!r}.")
    bounds = None if elastic is None else WorkerRange(*elastic)
    shape = job_shape(
        workers, chief=chief or ps > 0, num_ps=ps, evaluator=evaluator,
        max_workers=None if bounds is None else bounds.max_workers,
    )  # fmt: skip
    if max_restarts is None:
        max_restarts = 0 if bounds is None else DEFAULT_MAX_RESTARTS
    rules = Rules(worker_restarts=worker_restarts, evaluator_timeout_seconds=evaluator_timeout_seconds)
    restarts = RestartRules(max_restarts=max_restarts)
    if not ray.is_initialized():
        ray.init()
    job = ray.cloudpickle.dumps((function, tuple(arguments)))
    places: _Places
    if bounds is None:
        places = _Places(shape, resources, start_timeout_seconds, job)
        supervisor = Supervisor(places.start, places.plan, rules=rules, restart_rules=restarts)
    else:
        places = _ElasticPlaces(shape, resources, start_timeout_seconds, job, bounds.min_workers)
        supervisor = ElasticSupervisor(
            places.start, places, shape=shape, bounds=bounds, rules=rules, restart_rules=restarts
        )
    try:
        code = supervisor.run()
        if code != 0:
            raise TaskFailedError(
                f"The job failed with exit code {code}; see the task output above, which ends with the first "
                "failure.",
                exit_code=code,
            )
        return places.result()
    finally:
        places.close()


class _Places:
    """The actors of a job.

    Args:
        shape: Its tasks.
        resources: See `run`.
        timeout_seconds: How long to wait for room.
        job: Pickled function and arguments.
    """

    def __init__(self, shape: JobShape, resources: Any, timeout_seconds: float, job: bytes):
        self._shape, self._job, self._timeout_seconds = shape, job, timeout_seconds
        self._needs = {task: _needs_of(task, resources, shape) for task in shape.tasks()}
        self._bundles = {task: bundle for bundle, task in enumerate(self._needs)}
        self._secret = secret_of_job()
        self._actors: dict[Task, Any] = {}
        self._group = self._reserve()

    def _reserve(self) -> Any:
        import ray

        group = ray.util.placement_group(list(self._needs.values()))
        try:
            ray.get(group.ready(), timeout=self._timeout_seconds)
        except ray.exceptions.GetTimeoutError:
            ray.util.remove_placement_group(group)
            needs = {str(task): needs for task, needs in self._needs.items()}
            raise StartupTimeoutError(
                f"Timed out after {self._timeout_seconds:.0f} s waiting for Ray to schedule all tasks. They need "
                f"{needs}; available: {ray.available_resources()}. Reduce `resources`, or add nodes.",
                missing=tuple(needs),
                waited_seconds=self._timeout_seconds,
            ) from None
        return group

    def plan(self, restart_count: int) -> dict[Task, dict[str, str]]:
        """Makes new actors, and gives their tasks what they need to find each other; see `Supervisor`."""
        import ray

        self._kill_actors()
        strategies = ray.util.scheduling_strategies
        for task in self._shape.tasks():
            bundle, needs = self._bundles[task], self._needs[task]
            others = {name: amount for name, amount in needs.items() if name not in ("CPU", "GPU", "memory")}
            self._actors[task] = (
                ray.remote(Place)
                .options(
                    num_cpus=needs.get("CPU", 0), num_gpus=needs.get("GPU", 0), resources=others,
                    memory=needs.get("memory"), max_concurrency=_CALLS_AT_ONCE,
                    scheduling_strategy=strategies.PlacementGroupSchedulingStrategy(
                        self._group, placement_group_bundle_index=bundle
                    ),
                )
                .remote()
            )  # fmt: skip
        asked = [self._actors[task].address.remote() for task in tasks_with_address(self._shape)]
        found = ray.get(asked, timeout=self._timeout_seconds)
        environments = plan_environments(
            self._shape, [port for _, port in found], hosts=[host for host, _ in found],
            num_threads=len(self._needs), inherited={}, secret=self._secret, restart_count=restart_count,
        )  # fmt: skip
        for task, variables in environments.items():
            own_cpus = max(1, int(self._needs[task].get("CPU", 1)))
            variables |= {INTRA_OP: str(own_cpus), OPEN_MP: str(own_cpus)}
            if not self._needs[task].get("GPU"):
                # Recent versions of Ray leave all GPUs of the node visible to an actor that requests none.
                variables[gpus.VISIBLE_DEVICES] = ""
        return environments

    def start(
        self, task: Task, environment: Mapping[str, str], *, printers, on_exit, **unused: Any
    ) -> _Followed:
        """Starts a task; see `StartTask`. A job on Ray has no log files or attachments."""
        return _Followed(str(task), self._actors[task], environment, self._job, printers, on_exit)

    def result(self) -> Any:
        """Returns what the function returned on the first task that trains."""
        import ray

        leader = next(task for task in tasks_with_address(self._shape) if task.type != "ps")
        pickled = ray.get(self._actors[leader].result.remote())
        return ray.cloudpickle.loads(pickled) if pickled else None

    def close(self) -> None:
        """Gives everything back to Ray."""
        import ray

        self._kill_actors()
        ray.util.remove_placement_group(self._group)

    def _kill_actors(self) -> None:
        import ray

        closing = [actor.close.remote() for actor in self._actors.values()]
        if closing:
            ray.wait(closing, num_returns=len(closing), timeout=_CLOSING_SECONDS)
        for actor in self._actors.values():
            ray.kill(actor)
        self._actors.clear()


class _ElasticPlaces(_Places):
    """The actors of an elastic job; see `Hosts`."""

    def __init__(self, shape: JobShape, resources: Any, timeout_seconds: float, job: bytes, min_workers: int):
        super().__init__(shape, resources, timeout_seconds, job)
        self._min_workers = min_workers
        # The workers' bundles, most trusted first.
        self._preferred = [bundle for task, bundle in self._bundles.items() if task.type == "worker"]
        self._dead: set[int] = set()

    def plan_attempt(
        self, shape: JobShape, restart_count: int, lost: Sequence[Task]
    ) -> dict[Task, dict[str, str]]:
        """See `Hosts`. A bundle whose node was lost is used, and waited for, only if too few others are left."""
        alive = self._ask("mode")
        self._dead |= {self._bundles[task] for task in self._actors if task not in alive}
        suspects = {self._bundles[task] for task in lost}
        self._preferred.sort(key=lambda bundle: (bundle in self._dead, bundle in suspects))
        num_missing = len(self._dead.intersection(self._preferred[: shape.num_workers]))
        self._shape = shape.with_trainers(max(self._min_workers, shape.num_trainers - num_missing))
        self._bundles |= {Task("worker", index): bundle for index, bundle in enumerate(self._preferred)}
        environments = self.plan(restart_count)
        for task, variables in self._ask("elastic_variables").items():
            if not shape.num_ps and task.type != "evaluator":
                environments[task] |= variables
        return environments

    def modes(self) -> dict[Task, str]:
        """See `Hosts`."""
        return {task: mode for task, mode in self._ask("mode").items() if mode}

    def reset(self, task: Task) -> None:
        """See `Hosts`."""
        self._ask("reset", [task])

    def mark_finished(self) -> None:
        """See `Hosts`."""
        self._ask("mark_finished")

    def result(self) -> Any:
        """Returns the first result: any worker may have been lost, or have been a spare."""
        import ray

        for task in tasks_with_address(self._shape):
            if pickled := self._ask("result", [task], self._timeout_seconds).get(task):
                return ray.cloudpickle.loads(pickled)
        return None

    def _ask(
        self, method: str, tasks: Sequence[Task] | None = None, timeout_seconds: float = _ANSWER_SECONDS
    ) -> dict[Task, Any]:
        """Calls a method of the tasks' actors, and returns the answers of those that are alive."""
        import ray

        calls = {task: getattr(self._actors[task], method).remote() for task in tasks or self._actors}
        answers = {}
        for task, call in calls.items():
            with contextlib.suppress(ray.exceptions.RayError):
                answers[task] = ray.get(call, timeout=timeout_seconds)
        return answers


class _Followed:
    """A task on another host, and the thread that passes its output on; see `RunningTask`."""

    def __init__(self, name: str, actor: Any, environment: Mapping[str, str], job: bytes, printers, on_exit):
        self._name, self._actor, self._printers = name, actor, printers
        self._thread = threading.Thread(target=self._follow, args=(environment, job, on_exit), daemon=True)
        self._thread.start()

    def send_signal(self, signum: int) -> None:
        """See `RunningTask`."""
        self._actor.send_signal.remote(signum)

    def join_output(self, timeout_seconds: float) -> None:
        """See `RunningTask`."""
        self._thread.join(timeout_seconds)

    def _follow(self, environment: Mapping[str, str], job: bytes, on_exit: Callable[[int], None]) -> None:
        import ray

        code = None
        try:
            ray.get(self._actor.start.remote(self._name, environment, job))
            while code is None:
                *streams, code = ray.get(self._actor.follow.remote())
                for printer, lines in zip(self._printers, streams, strict=True):
                    printer.write(self._name, lines)
        except ray.exceptions.RayError as error:
            code = _LOST
            self._printers[1].write(self._name, [f"Ray has lost this task: {str(error).splitlines()[0]}"])
        on_exit(code)


def _needs_of(task: Task, resources: Any, shape: JobShape) -> dict[str, float]:
    """Returns what a task needs; by job, or the same for all."""
    by_job = bool(resources) and all(isinstance(needs, Mapping) for needs in resources.values())
    needs = resources.get(task.type) if by_job else resources
    if needs and not (by_job or shape.uses_gpus(task.type)):
        needs = {name: amount for name, amount in needs.items() if name != "GPU"}
    return dict(needs or {"CPU": 1})
