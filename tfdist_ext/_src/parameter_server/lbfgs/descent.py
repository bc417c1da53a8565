"""What are the steps of L-BFGS, when somebody else has the vectors and the data?"""

from __future__ import annotations

import math
from typing import Any, Protocol

from tfdist_ext._src.parameter_server.lbfgs.curvature import Curvature
from tfdist_ext._src.parameter_server.lbfgs.line_search import LineSearch, Trial

_MOST_TRIALS = 25


class Objective(Protocol):
    """Has the variables, the vectors and the data; see `whole_gradient.WholeGradient`.

    Attributes:
        vectors: `vectors.ServerVectors`.
        rounding: By which share of it the loss may be wrong.
    """

    vectors: Any
    rounding: float

    def compute(self) -> Any:
        """Returns a push: loss and gradient where the variables are."""
        ...

    def look(self, push: Any, step: float) -> Trial:
        """Returns the loss of a push and its slope along the line."""
        ...

    def take(self, push: Any, pair: int) -> Any:
        """Makes a push the one from which the next line begins."""
        ...


class Descent:
    """The steps of L-BFGS, one after the other.

    Args:
        whole: Computes gradients.
        num_pairs: Pairs of a step and a change of the gradient to keep.
        line_search: One of `line_search.LINE_SEARCHES`.

    Attributes:
        loss: Over all rows, where the variables are.
        largest_gradient: The largest element of its gradient, without its sign.
        num_gradients: Gradients computed so far.
        logs: Loss and metrics where the variables are.

    Raises:
        ValueError: The loss is no number at the beginning.
    """

    def __init__(self, whole: Objective, num_pairs: int, line_search: LineSearch):
        self._whole, self._line_search = whole, line_search
        self._curvature = Curvature(num_pairs)
        self.num_gradients = 0
        push = self._compute()
        self.loss = whole.look(push, 0.0).loss
        if not math.isfinite(self.loss):
            raise ValueError(
                f"The loss is {self.loss} at the initial weights. Check the data for NaN or infinite values."
            )
        self.largest_gradient = math.inf
        self.logs: dict[str, Any] = {}
        self._take(push, self.loss)
        self._curvature.forget()  # Nothing led to the first gradient.

    def go_on(self) -> bool:
        """Takes one step; returns False, with the variables where they were, where none lowers the loss."""
        if self._search():
            return True
        if self._curvature.is_empty:
            return False
        self._curvature.forget()
        return self._search()

    def _compute(self) -> Any:
        self.num_gradients += 1
        return self._whole.compute()

    def _take(self, push, loss: float) -> None:
        pair = self._curvature.next_pair
        products, self.largest_gradient, logs = self._whole.take(push, pair)
        self._curvature.note_pair(pair, products)
        self.loss = loss
        self.logs = {**logs, "loss": loss, "largest_gradient": self.largest_gradient}

    def _search(self) -> bool:
        slope = self._whole.vectors.turn(self._curvature.direction())
        # The lowest point of a parabola is half of what the slope promises below its beginning.
        if not -slope / 2 > self._whole.rounding * abs(self.loss):
            return False
        # Without a pair the direction is the gradient, whose length does not say how far to go.
        first = min(1.0, 1.0 / math.sqrt(-slope)) if self._curvature.is_empty else 1.0
        search = self._line_search(Trial(0.0, self.loss, slope), first, _MOST_TRIALS, self._whole.rounding)
        here, lowest, push_of_lowest = 0.0, None, None
        try:
            step = next(search)
            while True:
                here = step
                self._whole.vectors.move(here)
                push = self._compute()
                trial = self._whole.look(push, here)
                # Of all pushes of a line one is kept: each is as large as the model.
                if lowest is None or trial.loss < lowest.loss:
                    lowest, push_of_lowest = trial, push
                step = search.send((trial.loss, trial.slope))
        except StopIteration as end:
            chosen: Trial | None = end.value
        if chosen is None or here != chosen.step:
            self._whole.vectors.move(0.0 if chosen is None else chosen.step)
        if chosen is None:
            return False
        is_kept = lowest is not None and lowest.step == chosen.step
        self._take(push_of_lowest if is_kept else self._compute(), chosen.loss)
        return True
