"""Is a parameter server lost? Then training cannot go on, and one error says so."""

from __future__ import annotations

import time

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, process_exit
from tfdist_ext._src.cluster.servers import reachability
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.parameter_server.engine.membership import Servers
from tfdist_ext._src.parameter_server.variables import device_of_task

_DYING_SECONDS = 1.0


class LostServers:
    """Looks at the parameter servers of a cluster.

    Args:
        specification: `ClusterSpecification`.

    Attributes:
        account: `Servers`, who does not answer, and since when.
    """

    def __init__(self, specification):
        self._addresses = {Task("ps", index): address for index, address in specification.jobs["ps"].items()}
        self.account = Servers(self._addresses, time.monotonic())

    @property
    def number(self) -> int:
        """Number of parameter servers of the cluster."""
        return len(self._addresses)

    def look(self) -> errors.ParameterServerLostError | None:
        """Asks each whether it answers, says which does not, and returns the error to raise if one is given up."""
        for task, address in self._addresses.items():
            answers = reachability.answers(address)
            if answers and task in self.account.given_up(after_seconds=0.0):
                reachability.probe_connections(address)
            words = self.account.seen(task, answers, time.monotonic())
            if words is not None:
                logging.warning("%s", words)
        return self.silent()

    def reach_all(self) -> None:
        """Gets an answer of each through TensorFlow's own connection to it, for as long as that takes.

        Raises:
            tf.errors.OpError: A connection is broken; TensorFlow opens another one for a later call.
        """
        with compat.own_executor():
            for index in range(self.number):
                with tf.device(device_of_task(index)):
                    tf.zeros([]).numpy()

    def hang_up(self) -> None:
        """Cuts the connections to all of them."""
        for address in self._addresses.values():
            reachability.hang_up(address)

    def silent(self, after_seconds: float | None = None) -> errors.ParameterServerLostError | None:
        """Returns the error to raise if one has not answered for too long, else None.

        Args:
            after_seconds: What is too long; None for as long as training waits for a ps.
        """
        for task, seconds in self.account.given_up(after_seconds).items():
            return errors.ParameterServerLostError(
                f"{task} at {self._addresses[task]} has not answered for {seconds:.0f} s, and its variables are "
                "not replicated. Check that its process is running and its host is reachable, then restart the job "
                "to resume from its last checkpoint.",
                task=str(task),
            )
        return None

    def behind(self, error: Exception) -> errors.ParameterServerLostError | None:
        """Returns the error to raise if a failed call means that one died, or was given up, else None."""
        if not isinstance(error, tf.errors.OpError):
            return None
        if (given_up := self.silent()) is not None:
            return given_up
        for task, address in self._addresses.items():
            # No answer at all says nothing of the process: its network may be cut, and heal.
            if reachability.how_it_listens(address) is reachability.Listening.REFUSED:
                return self._without(task, "died")
        index = compat.server_that_forgot(error)
        return None if index is None else self._without(Task("ps", index), "was restarted")

    def name_in_uncaught_errors(self) -> None:
        """Reports an uncaught error of TensorFlow as `ParameterServerLostError` if that is its cause."""

        def translate(error: BaseException) -> BaseException:
            if isinstance(error, tf.errors.OpError) and (lost := self.behind(error)) is not None:
                lost.__cause__ = error
                return lost
            return error

        process_exit.translate_errors(translate)

    def are_reached(self) -> bool:
        """Returns False while the machine of one, or the way to it, gives no answer."""
        return all(
            reachability.how_it_listens(address) is not reachability.Listening.SILENT
            for address in self._addresses.values()
        )

    def interrupted(self, error: Exception) -> errors.ParameterServerLostError:
        """Returns the error to raise where nobody knows whether a ps has done something."""
        return self._died(error) or self._after_break(error, "during a call ({})")

    def between(self, error: Exception) -> errors.ParameterServerLostError:
        """Returns the error to raise where a step may be applied on one server and not on another."""
        return self._died(error) or self._after_break(
            error, "during a step ({}), which may have been applied on only some parameter servers"
        )

    def _died(self, error: Exception) -> errors.ParameterServerLostError | None:
        """Is it a death after all? Who is killed may close its connections before its port."""
        deadline = time.monotonic() + _DYING_SECONDS
        while (lost_ps := self.behind(error)) is None and time.monotonic() < deadline:
            time.sleep(_DYING_SECONDS / 20)
        return lost_ps

    def _after_break(self, error: Exception, when: str) -> errors.ParameterServerLostError:
        task = Task("ps", compat.server_in(error) or 0)
        return errors.ParameterServerLostError(
            f"A connection to a ps broke {when.format(compat.first_line(error))}. Restart the job to resume from "
            "its last checkpoint.",
            task=str(task),
        )

    def _without(self, task: Task, what: str) -> errors.ParameterServerLostError:
        return errors.ParameterServerLostError(
            f"{task} at {self._addresses[task]} {what}, and the variables on it are lost. Restart the job to "
            "resume from its last checkpoint.",
            task=str(task),
        )
