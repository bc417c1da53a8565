"""Generates daily click logs whose IDs appear and expire."""

import importlib.util
import pathlib

import numpy as np

from examples.click_ranking.criteo import files

# The number of IDs that each column has on one day. C26 has a medium number.
_VOCABULARIES = [*np.geomspace(10, 100_000, files.NUM_CATEGORIES - 1).astype(int), 1000]
_ZIPF_EXPONENT = 1.05
_EFFECT_DEVIATION = 0.3
# Smaller vocabularies, like those of countries or device types, do not change.
_MIN_DRIFTING_VOCABULARY = 1000
_LIFETIME_DAYS = 5
FIRST_DAY_OF_C26 = 3


def sample(day: int, size: int) -> tuple[list[np.ndarray], np.ndarray]:
    """Returns the 40 columns of a day's examples, and the true logit of each. Days are numbered from 1."""
    random = np.random.default_rng(day)
    counts = random.geometric(0.2, (files.NUM_COUNTS, size))
    logits, categories = 0.5 * np.log1p(counts[0]) - 2.5, []
    for column, vocabulary in enumerate(_VOCABULARIES):
        weights = np.arange(1, vocabulary + 1) ** -_ZIPF_EXPONENT
        ranks = random.choice(vocabulary, size, p=weights / weights.sum())
        # An expired ID passes its popularity to a new one, which has an independent effect.
        ages = day + (ranks + column) % _LIFETIME_DAYS
        generations = ages // _LIFETIME_DAYS * (vocabulary >= _MIN_DRIFTING_VOCABULARY)
        for generation in np.unique(generations):
            effects = np.random.default_rng([1 + column, 1 + generation]).normal(
                0, _EFFECT_DEVIATION, vocabulary
            )
            logits += effects[ranks] * (generations == generation)
        categories.append(np.char.mod("%08x", generations * vocabulary + ranks))
    categories[-1] = np.ma.array(categories[-1], mask=day < FIRST_DAY_OF_C26)
    return [(random.logistic(size=size) < logits).astype(int), *counts, *categories], logits


def generate(directory: str, num_days: int, size: int, suffix: str = ".parquet") -> list[str]:
    """Returns the paths of the first days in `directory`, and writes those that do not exist."""
    folder = pathlib.Path(directory).absolute()
    folder.mkdir(parents=True, exist_ok=True)
    if (folder / "generated-day-1.tsv").exists() or importlib.util.find_spec("pyarrow") is None:
        suffix = ".tsv"
    paths = [folder / f"generated-day-{day}{suffix}" for day in range(1, num_days + 1)]
    for day, path in enumerate(paths, 1):
        if not path.exists():
            files.write(partial := path.with_stem("partial"), sample(day, size)[0])
            partial.rename(path)
    return [str(path) for path in paths]
