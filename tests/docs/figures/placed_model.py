"""The plan that `place_model` makes for a model whose embedding table fits on neither of two devices."""

import itertools

import keras
import tensorflow as tf

from examples.placement.main import two_devices
from tests.docs.figures.canvas import BLUE, GREEN, ORANGE, RED, Canvas
from tfdist_ext import placement

LIMIT_BYTES = 16 * 2**20
BATCH = (tf.TensorSpec([32, 8], "int32"), tf.TensorSpec([32, 1]))
PARTS = {"weights": BLUE, "optimizer slots": ORANGE, "gradients, activations and temporary tensors": GREEN}


def _create_model():
    layers = [
        keras.layers.Embedding(50_000, 64, name="table"),
        keras.layers.Flatten(name="flatten"),
        *(keras.layers.Dense(512, "relu", name=f"dense_{number}") for number in range(1, 5)),
        keras.layers.Dense(1, name="output"),
    ]
    model = keras.Sequential([keras.Input((8,), dtype="int32"), *layers])
    model.compile("adam", "mse")
    return model


def _memory(canvas, x, row, limit):
    scale, left = 156 / (limit or row.peak_bytes), x + 12
    canvas.box(left, 262, 156, 22, "white")
    parts = [row.variable_bytes, row.slot_bytes, row.peak_bytes - row.variable_bytes - row.slot_bytes]
    for part, color in zip(parts, PARTS.values(), strict=True):
        canvas.box(left, 262, part * scale, 22, color)
        left += part * scale
    if limit:
        canvas.line([x + 168] * 2, [256, 290], RED, 2)
    label = f"of {limit / 2**20:g} MiB" if limit else "MiB, no limit"
    canvas.text(x + 90, 244, f"{row.peak_bytes / 2**20:.1f} {label}")


def write(path):
    devices = two_devices()
    model = placement.place_model(_create_model, BATCH, devices, LIMIT_BYTES)
    report = placement.explain(model)
    rows = {row.device: row for row in report.devices}
    columns = {"CPU:0": 10, devices[0]: 285, devices[1]: 560}
    canvas = Canvas(350)
    for device, x in columns.items():
        canvas.box(x, 12, 180, 290, edge="none")
        canvas.text(x + 90, 32, device if device in devices else f"{device} (host)", 15, bold=True)
        layers = [one for one in model.layers if one.weights and one.weights[0].value.device.endswith(device)]
        height = 168 / len(layers)
        for index, layer in enumerate(layers):
            label = f"{layer.name}\n{' × '.join(f'{length:,}' for length in layer.weights[0].shape)}"
            canvas.box(x + 12, 54 + height * index, 156, height - 6, "white", label)
        _memory(canvas, x, rows[device], LIMIT_BYTES if device in devices else None)
    for (first, left), (second, right) in itertools.pairwise(columns.items()):
        forward = "looked-up\nrows" if first == "CPU:0" else "activations"
        for pair, ends, y, label in [
            ((first, second), (left + 180, right), 106, forward),
            ((second, first), (right, left + 180), 180, "their\ngradients"),
        ]:
            sent = sum(one.num_bytes for one in report.transfers if (one.source, one.destination) == pair)
            canvas.arrow((ends[0], y), (ends[1], y))
            canvas.text(sum(ends) / 2, y - 6, label, 12, va="bottom")
            canvas.text(sum(ends) / 2, y + 14, f"{sent / 2**10:.0f} KiB", 12, bold=True)
    for x, (label, color) in zip([22, 125, 270], PARTS.items(), strict=True):
        canvas.box(x, 319, 16, 16, color)
        canvas.text(x + 23, 327, label, 12, ha="left")
    canvas.line([610, 610], [317, 337], RED, 2)
    canvas.text(619, 327, "memory limit", 12, ha="left")
    canvas.save(path)
