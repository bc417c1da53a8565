"""The directories of a script. That of 0.4.0 has neither identities nor vocabularies."""

import json
import pathlib
import shutil

import numpy as np
import pytest
import tensorflow as tf

from tests.stored_data import golden_scripts
from tfdist_ext import errors
from tfdist_ext.checkpoint import export_model, read_vocabularies, warm_start

GOLDEN = pathlib.Path(__file__).parent / "golden/0.4.0/script"


def test_it_resumes_and_then_has_vocabularies(tmp_path, monkeypatch, request):
    monkeypatch.setattr("tfdist_ext._src.tools.scripts.checkpoints._script", None)
    request.addfinalizer(lambda: tf.random.set_seed(None))
    steps, directory = [], shutil.copytree(GOLDEN, tmp_path / "run")
    with pytest.raises(errors.CheckpointError, match="did not store them"):
        read_vocabularies(directory / "model-2")
    found = golden_scripts.script(directory, lambda *step: steps.append(step))
    np.testing.assert_allclose(found, json.loads(GOLDEN.with_suffix(".json").read_text()), rtol=1e-6)
    assert steps == [(1, 2), (1, 3)]
    assert read_vocabularies(directory / "model-2")["items"] == [5, 9, 7, 2]


def test_what_it_lacks_is_reported(tmp_path):
    report = warm_start(golden_scripts.build(), GOLDEN / "model-1")
    assert not report.initialized and "`prices` are not recorded" in report.warnings[0]
    with pytest.raises(errors.CheckpointMismatchError, match="vocabulary of `items` differs"):
        export_model(golden_scripts.build(golden_scripts.IDS + 1), GOLDEN / "model-1", tmp_path / "served")


@pytest.mark.parametrize(("release", "model_format"), [("0.5.0", 1), ("0.6.0", 2)])
def test_a_directory_with_identities_and_vocabularies_resumes(
    release, model_format, tmp_path, monkeypatch, request
):
    monkeypatch.setattr("tfdist_ext._src.tools.scripts.checkpoints._script", None)
    request.addfinalizer(lambda: tf.random.set_seed(None))
    golden = GOLDEN.parents[1] / release / "script"
    assert json.loads((golden / "model-1/model.json").read_text())["format"] == model_format
    steps, directory = [], shutil.copytree(golden, tmp_path / "run")
    assert read_vocabularies(directory / "model-2")["items"] == [5, 9, 7, 2]
    found = golden_scripts.script(directory, lambda *step: steps.append(step))
    np.testing.assert_allclose(found, json.loads(golden.with_suffix(".json").read_text()), rtol=1e-6)
    assert steps == [(1, 2), (1, 3)]
