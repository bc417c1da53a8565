"""`.keras` files of a release load and train on, although the module paths in them no longer exist."""

import json
import pathlib
import re
import zipfile

import keras
import numpy as np
import pytest

from tests.stored_data.golden_keras import IDS, MODELS, trained

GOLDEN = pathlib.Path(__file__).parent / "golden/0.6.0/keras"


@pytest.mark.parametrize("name", MODELS)
def test_a_loaded_model_predicts_and_trains_as_it_did(name):
    expected = json.loads((GOLDEN / f"{name}.json").read_text())
    model = keras.models.load_model(GOLDEN / f"{name}.keras")
    # Rounding differs between CPUs: a few float32 operations of about 1e-7 each.
    np.testing.assert_allclose(model.predict(IDS, verbose=0), expected["saved"], rtol=0, atol=1e-6)
    np.testing.assert_allclose(trained(model), expected["continued"], rtol=0, atol=2e-6)


def test_the_files_have_every_registered_class():
    configs = "".join(zipfile.Path(path, "config.json").read_text() for path in GOLDEN.glob("*.keras"))
    registered = {name for name in keras.saving.get_custom_objects() if name.startswith("tfdist_ext>")}
    assert set(re.findall(r"tfdist_ext>\w+", configs)) == registered
