"""The options that a task of `tfdist-ext train` applies."""

from __future__ import annotations

import dataclasses

from tfdist_ext._src.parameter_server.update_policies.policies import (
    Asynchronous,
    BoundedStaleness,
    Synchronous,
)

Policy = Asynchronous | BoundedStaleness | Synchronous

# NumPy accepts only smaller seeds, so the others can stand for the generated ones of scripts that have no seed.
FIRST_GENERATED_SEED = 2**32


@dataclasses.dataclass(frozen=True, kw_only=True)
class Request:
    """The options of one task.

    Attributes:
        arguments: The script's own arguments.
        seed: The user's seed, or the one to use unless the leader or the checkpoints have another.
        is_seed_given: Whether it is the user's.
        checkpoints: Directory or URL, or None.
        every_steps: Interval between checkpoints, or None.
        every_seconds: Likewise.
        incremental: See `TrainingCheckpointManager`.
        shard_optimizer: See `MultiWorkerMirroredStrategy`.
        shard_weights: Likewise; with parameter servers, large variables are divided among them.
        shard_tables: See `MultiWorkerMirroredStrategy` and `ParameterServerStrategy`.
        shares: See `MultiWorkerMirroredStrategy`.
        match_single_device: See `MultiWorkerMirroredStrategy`.
        update_policy: That of parameter servers, or None for their default.
        takes_turns: Whether workers run the script's own code one after another.
        is_local: Whether the command's own launcher has started this task.
    """

    arguments: tuple[str, ...]
    seed: int
    is_seed_given: bool
    checkpoints: str | None
    every_steps: int | None
    every_seconds: float | None
    incremental: bool
    shard_optimizer: bool
    shard_weights: bool
    shard_tables: bool
    shares: str | tuple[int, ...] | None = None
    match_single_device: bool
    update_policy: Policy | None
    takes_turns: bool
    is_local: bool

    @property
    def compared_flags(self) -> dict[str, str]:
        """The given flags on which all workers must agree, with their values. Paths and a drawn seed may differ."""
        interval = self.every_steps or (self.every_seconds and f"{self.every_seconds:g}s")
        values = {
            "--checkpoints": self.checkpoints is not None,
            "--checkpoint-every": interval and str(interval),
            "--incremental": self.incremental,
            "--shard-optimizer": self.shard_optimizer,
            "--shard-weights": self.shard_weights,
            "--shard-tables": self.shard_tables,
            "--shares": ",".join(map(str, self.shares)) if isinstance(self.shares, tuple) else self.shares,
            "--no-match-single-device": not self.match_single_device,
            "--no-turns": not self.takes_turns,
            "--seed": self.is_seed_given and str(self.seed),
        }
        return {flag: value if isinstance(value, str) else "" for flag, value in values.items() if value}
