"""Selects the remedy of an error message that the user can apply."""

from __future__ import annotations

# Set by `tfdist-ext train` if it creates the strategy, whose arguments the user then cannot pass.
is_strategy_implicit = False


def choose(*, in_code: str, under_train: str) -> str:
    """Returns the remedy for a script that creates its strategy, or that for one under `tfdist-ext train`."""
    return under_train if is_strategy_implicit else in_code
