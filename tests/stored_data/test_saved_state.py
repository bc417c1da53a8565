"""The record of every golden checkpoint parses, and each of its keys has a field."""

import dataclasses
import pathlib

import pytest

from tfdist_ext._src.checkpoint.format.saved_state import SavedState

GOLDEN = pathlib.Path(__file__).parent / "golden"


@pytest.mark.parametrize("release", ["71c41f2", "fb5d0f8", "e41bcde", "88a9149", "0.4.0", "0.5.0", "0.6.0"])
def test_every_record_parses(release):
    folders = [path.parent for path in (GOLDEN / release).rglob("worker-00000.json")]
    assert folders
    for folder in folders:
        saved = SavedState.read(str(folder))
        assert saved.plain.keys() <= {field.name for field in dataclasses.fields(saved)}
        assert saved.step == int(folder.name.split("-")[1]) and saved.fit - len(saved.finished_fits) in (0, 1)
        if saved.input is not None:
            assert saved.plain["input"].keys() <= saved.input.to_plain().keys()
        summary = SavedState.parse(saved.summary())
        assert (summary.step, summary.fit, summary.ends_fit) == (saved.step, saved.fit, saved.ends_fit)
        assert summary.finished_fits == saved.finished_fits
