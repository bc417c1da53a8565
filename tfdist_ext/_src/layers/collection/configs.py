"""The tables and features of an `EmbeddingCollection`."""

from __future__ import annotations

import dataclasses
import numbers
from collections.abc import Mapping
from typing import Any


@dataclasses.dataclass(frozen=True)
class TableConfig:
    """One table of an `EmbeddingCollection`.

    Attributes:
        input_dim: Number of rows. With `raw_ids`, the `capacity` of a `DynamicEmbedding`.
        output_dim: Width of a row.
        initializer: A Keras initializer, or its name.
        raw_ids: Whether any integers or strings get rows while the table trains, as in a `DynamicEmbedding`. Strings,
            and integers of more than 56 bits, are identified by a 56-bit fingerprint.
        min_count: With `raw_ids`, see `DynamicEmbedding`.
        eviction: With `raw_ids`, see `DynamicEmbedding`.
        trainable: Whether the table is trained.

    Raises:
        ValueError: An argument is invalid.
    """

    input_dim: int
    output_dim: int
    _: dataclasses.KW_ONLY
    initializer: Any = "uniform"
    raw_ids: bool = False
    min_count: int = 1
    eviction: str | None = "age"
    trainable: bool = True

    def __post_init__(self) -> None:
        _require_positive(self, "input_dim", "output_dim", "min_count")
        if not self.raw_ids and (self.min_count, self.eviction) != (1, "age"):
            raise ValueError("Arguments `min_count` and `eviction` require `raw_ids=True`.")


@dataclasses.dataclass(frozen=True)
class FeatureConfig:
    """One input of an `EmbeddingCollection`.

    Attributes:
        table: The name of its table, which other features may share.
        combiner: "sum" or "mean" of the rows of an example. The mean divides by the sum of the weights, and an
            example without IDs gives zeros.
        mask_zero: Whether ID 0, or the empty string, is padding.
        columns: Its number of columns if the layer is called with one matrix for all features.

    Raises:
        ValueError: An argument is invalid.
    """

    table: str
    _: dataclasses.KW_ONLY
    combiner: str = "sum"
    mask_zero: bool = False
    columns: int = 1

    def __post_init__(self) -> None:
        _require_positive(self, "columns")
        if self.combiner not in ("sum", "mean"):
            raise ValueError(f'Argument `combiner` must be "sum" or "mean"; received {self.combiner!r}.')


def _require_positive(config: object, *names: str) -> None:
    for name in names:
        if not isinstance(value := vars(config)[name], numbers.Integral) or value < 1:
            raise ValueError(f"Argument `{name}` must be a positive integer; received {value!r}.")
        vars(config)[name] = int(value)


def checked_features(
    tables: Mapping[str, TableConfig], features: Mapping[str, FeatureConfig | str] | None
) -> dict[str, FeatureConfig]:
    """Validates the arguments of an `EmbeddingCollection`, and returns its features."""
    _require_named("tables", tables, TableConfig)
    features = {name: name for name in tables} if features is None else features
    _require_named("features", features, FeatureConfig, str)
    found = {name: FeatureConfig(one) if isinstance(one, str) else one for name, one in features.items()}
    for name, feature in found.items():
        if not isinstance(feature.table, str) or feature.table not in tables:
            raise ValueError(
                f"Feature `{name}` uses the table {feature.table!r}, but `tables` has {list(tables)}."
            )
    if unused := sorted(set(tables) - {feature.table for feature in found.values()}):
        raise ValueError(f"No feature uses the tables {unused}. Add them to `features`, or remove them.")
    if invalid := [name for name in tables if not name or "/" in name]:
        raise ValueError(
            f"Like that of a layer, the name of a table cannot be empty or contain `/`: {invalid}."
        )
    return found


def _require_named(argument: str, given: object, *kinds: type) -> None:
    items = given.items() if isinstance(given, Mapping) else ()
    if not items or not all(isinstance(name, str) and isinstance(one, kinds) for name, one in items):
        raise TypeError(
            f"Argument `{argument}` must be a dictionary from names to `tfdist_ext.layers.{kinds[0].__name__}`s; "
            f"received {given!r:.300}."
        )
