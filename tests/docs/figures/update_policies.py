"""Timelines of four workers under each update policy, scheduled by the package's ledger on a simulated clock."""

import random

from benchmarks.ledger_simulation import Simulation
from tests.docs.figures.canvas import BLUE, RED, Canvas
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Synchronous

POLICIES = {
    "Synchronous()": Synchronous(),
    "Synchronous(num_backup_workers=1)": Synchronous(num_backup_workers=1),
    "BoundedStaleness(4)": BoundedStaleness(4),
    "Asynchronous()": Asynchronous(),
}
SLOWNESS, SECONDS = (1, 1, 1, 3), 13
LEFT, PIXELS_PER_SECOND, LANE = 118, 47.5, 19
APPLIED = {"color": BLUE}
DROPPED = {"color": "white", "edge": RED, "hatch": "////"}
UNFINISHED = {"color": "white"}
WAITING = {"color": "#dadce0", "edge": "none"}


def _simulate(policy):
    """Returns the simulation, and (dispatch, start, end) of each push. A worker's times do not depend on the policy."""
    sources, spans = [random.Random(worker) for worker in range(len(SLOWNESS))], []

    def duration(dispatch):
        seconds = SLOWNESS[dispatch.worker] * sources[dispatch.worker].uniform(0.85, 1.15)
        spans.append((dispatch, simulation.now, simulation.now + seconds))
        return seconds

    simulation = Simulation(policy, len(SLOWNESS), duration)
    return simulation.run(max_steps=100), spans


def _x(seconds):
    return LEFT + PIXELS_PER_SECOND * min(seconds, SECONDS)


def _panel(canvas, top, label, policy):
    simulation, spans = _simulate(policy)
    steps = [step for step in simulation.steps if step.time <= SECONDS]
    applied = {push.push_id for step in steps for push in step.apply.pushes}
    canvas.text(12, top, label, 14, bold=True, code=True, ha="left")
    canvas.text(_x(SECONDS), top, f"{len(applied)} batches applied in {len(steps)} updates", ha="right")
    for worker, slowness in enumerate(SLOWNESS):
        y = top + 14 + LANE * worker
        canvas.text(12, y + 8, f"worker:{worker}{' (slow)' if slowness > 1 else ''}", 12, ha="left")
        canvas.box(LEFT, y + 5, _x(SECONDS) - LEFT, 5, **WAITING)
    for dispatch, start, end in spans:
        if start < SECONDS:
            is_dropped = end <= SECONDS and simulation.verdicts[dispatch.push_id] == "dropped"
            style = APPLIED if dispatch.push_id in applied else DROPPED if is_dropped else UNFINISHED
            canvas.box(_x(start), top + 14 + LANE * dispatch.worker, _x(end) - _x(start), 15, **style)
    y = top + 16 + LANE * len(SLOWNESS)
    canvas.text(12, y + 6, "updates", 12, ha="left")
    # Updates at the same moment are drawn side by side.
    x = 0
    for step in steps:
        x = max(_x(step.time), x + 3)
        canvas.line([x, x], [y, y + 12])


def write(path):
    canvas = Canvas(590)
    for index, (label, policy) in enumerate(POLICIES.items()):
        _panel(canvas, 20 + 130 * index, label, policy)
    canvas.arrow((LEFT, 534), (_x(SECONDS), 534))
    canvas.text(12, 534, "time", 12, ha="left")
    legend = {
        "applied batch": APPLIED,
        "waiting": WAITING,
        "dropped push": DROPPED,
        "not yet applied": UNFINISHED,
    }
    for x, (label, style) in zip([LEFT, 280, 405, 570], legend.items(), strict=True):
        height = 5 if style is WAITING else 15
        canvas.box(x, 566 - height / 2, 36, height, **style)
        canvas.text(x + 44, 566, label, 12, ha="left")
    canvas.save(path)
