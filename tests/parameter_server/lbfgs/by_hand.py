"""L-BFGS as it is written in textbooks, with all vectors at hand: what the parameter servers are compared with."""

import numpy as np

from tfdist_ext._src.parameter_server.lbfgs.line_search import Trial


def direction(pairs, gradient):
    """Returns the direction by the two loops over pairs of a step and a change of the gradient, oldest first."""
    towards, shares = gradient.copy(), []
    for step, change in reversed(pairs):
        shares.append(step @ towards / (step @ change))
        towards -= shares[-1] * change
    if pairs:
        step, change = pairs[-1]
        towards *= step @ change / (change @ change)
    for (step, change), share in zip(pairs, reversed(shares), strict=True):
        towards += (share - change @ towards / (step @ change)) * step
    return -towards


def descend(loss_and_gradient, point, num_steps, num_pairs, line_search):
    """Returns the points after each step; fewer where rounding leaves nothing lower to find."""
    loss, gradient = loss_and_gradient(point)
    pairs, points = [], []
    for _ in range(num_steps):
        towards = direction(pairs, gradient)
        first = 1.0 if pairs else min(1.0, 1.0 / np.linalg.norm(gradient))
        search = line_search(Trial(0.0, loss, gradient @ towards), first)
        try:
            step = next(search)
            while True:
                there, slope_of = loss_and_gradient(point + step * towards)
                step = search.send((there, slope_of @ towards))
        except StopIteration as end:
            if end.value is None:
                return points
            after = point + end.value.step * towards
        loss, new = loss_and_gradient(after)
        pairs = [*pairs, (after - point, new - gradient)][-num_pairs:]
        point, gradient = after, new
        points.append(point)
    return points
