"""The tasks of a synchronous cluster and of one with a parameter server, with their `TF_CONFIG`."""

from tests.docs.figures.canvas import BLUE, GRAY, GREEN, ORANGE, PALE, Canvas


def _task(canvas, x, y, color, job, index, duty, **style):
    canvas.box(x, y, 146, 96, color, **style)
    canvas.text(x + 73, y + 16, f"{job}:{index}", 14, bold=True)
    canvas.text(x + 73, y + 36, duty, 12)
    canvas.box(x + 5, y + 51, 136, 40, "white", edge="none")
    canvas.text(x + 9, y + 71, f'"type": "{job}",\n"index": {index}', 11, code=True, ha="left")


def _cluster(canvas, x, width, text):
    canvas.box(x, 452, width, 96)
    canvas.text(x + 10, 462, text, 11, code=True, ha="left", va="top")


def write(path):
    canvas = Canvas(586)
    canvas.line([364, 364], [12, 548], "#dadce0")

    canvas.text(182, 22, "Synchronous workers", 16, bold=True)
    canvas.text(182, 44, "MultiWorkerMirroredStrategy", 12, code=True, color=GRAY)
    for index, host in enumerate(["one", "two"]):
        y = 70 + 210 * index
        canvas.box(92, y, 180, 136)
        canvas.text(182, y + 15, f"host {host}", color=GRAY)
        _task(canvas, 109, y + 30, BLUE, "worker", index, "runs the script")
    canvas.arrow((182, 206), (182, 280), both=True)
    canvas.text(192, 243, "all-reduce\nof gradients", 12, ha="left")
    _cluster(canvas, 12, 340, '"cluster": {\n  "worker": ["one:2222", "two:2222"]\n}')

    canvas.text(557, 22, "Parameter servers", 16, bold=True)
    canvas.text(557, 44, "ParameterServerStrategy", 12, code=True, color=GRAY)
    _task(canvas, 376, 64, GREEN, "chief", 0, "runs the script")
    _task(canvas, 596, 64, PALE, "evaluator", 0, "optional; evaluates", linestyle="--")
    canvas.arrow((522, 112), (596, 112))
    canvas.text(559, 100, "checkpoints", 11)
    for index, x in enumerate([376, 596]):
        _task(canvas, x, 204, BLUE, "worker", index, "computes gradients")
        canvas.arrow((449 + 50 * index, 160), (449 + 170 * index, 204))
        canvas.arrow((x + 73, 300), (519 + 80 * index, 344), both=True)
    canvas.text(484, 184, "steps", 12)
    canvas.text(559, 320, "variables,\ngradients", 12)
    _task(canvas, 486, 344, ORANGE, "ps", 0, "holds the variables")
    jobs = '"chief": ["one:2222"],\n  "worker": ["two:2222", "three:2222"],\n  "ps": ["four:2222"]'
    _cluster(canvas, 376, 366, f'"cluster": {{\n  {jobs}\n}}')

    canvas.text(
        375, 567, 'TF_CONFIG has the same "cluster" in every task, and the task\'s own "task" (white).'
    )
    canvas.save(path)
