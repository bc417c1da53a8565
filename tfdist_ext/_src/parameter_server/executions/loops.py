"""The traced functions with which a program runs without the chief, and the conditions for that."""

from __future__ import annotations

from typing import Any

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.servers.in_process import is_short_of_threads
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.engine.driver import Driver
from tfdist_ext._src.parameter_server.executions import remote_scheduler
from tfdist_ext._src.parameter_server.executions.channels import Channel
from tfdist_ext._src.parameter_server.executions.server_loop import ServerLoop
from tfdist_ext._src.parameter_server.executions.worker_loop import trace_worker_loop
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.update_policies import portable
from tfdist_ext._src.parameter_server.update_policies.policies import Synchronous
from tfdist_ext._src.parameter_server.variables import device_of_task


class Loops:
    """The functions of one program. Their size does not depend on the number of workers.

    Args:
        strategy: The `ParameterServerStrategy`.
        program: A traced program that takes the small variables as arguments.
        merges: Whether the pushes of one base version are applied together.

    Attributes:
        work: See `trace_worker_loop`.
        run: See `ServerLoop`.
        clear: See `ServerLoop`.
    """

    def __init__(self, strategy: Any, program: TrainProgram, merges: bool):
        self.program = program
        with compat.own_executor():
            channels = [Channel(device, strategy.num_workers) for device in _devices_of(program)]
        policy = program.policy
        combines = merges or isinstance(policy, Synchronous)
        servers = ServerLoop(program, channels, combines, merges, policy.damping is not None)
        self.run, self.clear = servers.run, servers.clear
        self.work = trace_worker_loop(program, channels)


def _devices_of(program: TrainProgram) -> list[str]:
    groups = [*program.plan.packing.groups, *program.layout.packing.groups]
    devices = [group.device for group in groups]
    devices += [compat.stored(update.variable).device for update in program.traced.deferred]
    return list(dict.fromkeys([FIRST_PS, *devices]))


def why_job_needs_chief(strategy: Any, data: WorkerIterator) -> str | None:
    """Returns why the chief has to dispatch each batch of this strategy and data, or None."""
    if not portable.is_portable(strategy.update_policy):
        return "the update policy or its damping is a custom one"
    if strategy.fetch_every_steps > 1 or strategy.push_every_steps > 1:
        return "`fetch_every_steps` or `push_every_steps` is above 1"
    if strategy.delay_compensation is not None:
        return "`delay_compensation` is set"
    if strategy.extended.make_driver is not Driver:
        return "the chief simulates delays"
    if data.dataset.fed_by_chief is not None:
        return f"the chief reads the dataset ({data.dataset.fed_by_chief})"
    if is_short_of_threads():
        return "`in_process` was given fewer threads than its default"
    if not remote_scheduler.is_available():
        return "ps:0 does not run this release of tfdist_ext"
    return None


def why_step_needs_chief(strategy: Any, program: TrainProgram) -> str | None:
    """Returns why the chief has to dispatch each batch of a traced program, or None."""
    if program.halves is not None:
        return "the pushes of a round depend on each other"
    if not set(_devices_of(program)) <= set(map(device_of_task, range(strategy.num_ps))):
        return "a variable is not on a parameter server"
    return None
