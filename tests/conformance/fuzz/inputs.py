"""What goes into a model? For each kind the source of its layers, of what the model is given, and of the data."""

import dataclasses

_TWO = 'a, b = keras.Input((4,), name="u"), keras.Input((4,), name="v")'
_TWO_IDS = 'a, b = keras.Input((1,), dtype="int32", name="u"), keras.Input((1,), dtype="int32", name="v")'


@dataclasses.dataclass(frozen=True)
class Input:
    """One kind of input.

    Attributes:
        layers: Lines that make `x`, of [rows, columns]; `{vocabulary}` is a number that no id reaches.
        given: What the model is made with.
        data: What the model is fed with, made of `rows`, `generator`, and `first`, which is [rows, 4].
    """

    layers: tuple[str, ...]
    given: str
    data: str


def _ids(data):
    return Input(
        (
            'inputs = keras.Input((1,), dtype="int32")',
            "x = keras.layers.Flatten()(keras.layers.Embedding({vocabulary}, 3)(inputs))",
        ),
        "inputs",
        data,
    )


# No id but those of "repeated ids" comes twice in a batch: see docs/limitations.md on what then differs.
INPUTS = {
    "array": Input(("inputs = x = keras.Input((4,))",), "inputs", "first"),
    "tuple": Input(
        (_TWO, "x = keras.layers.Concatenate()([a, b])"), "(a, b)", "(first, first[:, ::-1] * 0.5)"
    ),
    "dict": Input(
        (_TWO, "x = keras.layers.Concatenate()([a, b])"),
        '{"u": a, "v": b}',
        '{"u": first, "v": first[:, ::-1] * 0.5}',
    ),
    "towers": Input(
        (
            _TWO,
            'tower = keras.layers.Dense(3, activation="tanh")(a)',
            "x = keras.layers.Multiply()([tower, keras.layers.UnitNormalization()(keras.layers.Dense(3)(b))])",
        ),
        '{"u": a, "v": b}',
        '{"u": first, "v": first[:, ::-1] * 0.5}',
    ),
    "ids": _ids('np.arange(rows, dtype="int32")[::-1, None]'),
    "repeated ids": _ids('generator.integers(0, 3, size=(rows, 1)).astype("int32")'),
    "regularized ids": Input(
        (
            'inputs = keras.Input((2,), dtype="int32")',
            'x = keras.layers.Embedding(5, 2, embeddings_regularizer="l2", embeddings_constraint="unit_norm")(inputs)',
            "x = keras.layers.Flatten()(x)",
        ),
        "inputs",
        'generator.integers(0, 5, size=(rows, 2)).astype("int32")',
    ),
    "features": Input(
        (
            _TWO_IDS,
            "table = keras.layers.Embedding(2 * {vocabulary}, 3)",
            "x = keras.layers.Flatten()(keras.layers.Concatenate()([table(a), table(b)]))",
        ),
        '{"u": a, "v": b}',
        '{"u": 2 * np.arange(rows, dtype="int32")[:, None], "v": 2 * np.arange(rows, dtype="int32")[::-1, None] + 1}',
    ),
    "masked ids": Input(
        (
            'inputs = keras.Input((3,), dtype="int32")',
            "x = keras.layers.Embedding(3 * {vocabulary} + 1, 2, mask_zero=True)(inputs)",
            "x = keras.layers.GlobalAveragePooling1D()(x)",
        ),
        "inputs",
        'np.arange(1, 3 * rows + 1, dtype="int32").reshape(rows, 3) * (generator.random((rows, 3)) < [1, 0.7, 0.4])',
    ),
    "words": Input(
        (
            'inputs = keras.Input((1,), dtype="string")',
            "x = keras.layers.StringLookup(vocabulary=[str(i) for i in range({vocabulary})])(inputs)",
            "x = keras.layers.Flatten()(keras.layers.Embedding({vocabulary} + 1, 3)(x))",
        ),
        "inputs",
        "tf.constant([[str(i)] for i in range(rows)])",
    ),
}
