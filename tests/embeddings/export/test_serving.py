"""Plain TensorFlow serves the exports of every kind of job, which are ready when they have loaded."""

import numpy as np
import pytest

from tests.embeddings.export import programs
from tests.embeddings.test_checkpoints import run as run
from tests.tiers import short
from tfdist_ext.checkpoint import export_model

pytestmark = pytest.mark.usefixtures("float64")


@pytest.mark.parametrize("where", short(["workers"], ["one device", "workers", "ps"]))
def test_exports_of_a_training_job(run, tmp_path, where):
    chief, *others = run(programs.train_and_export, folder=str(tmp_path), where=where)
    assert [result["step"] for result in (chief, *others)] == [8] + [None] * len(others)
    np.testing.assert_array_equal(chief["after"], chief["before"])
    with programs.small_limits():
        export_model(programs.ranker, tmp_path / "checkpoints", tmp_path / "int8", table_dtype="int8")
    folders = [tmp_path / name for name in ("trained", "keras", "int8")]
    trained, of_keras, int8 = programs.served_by_plain_tensorflow(folders, programs.examples(1)[0])
    for loader in ("python", "session"):
        for served in (trained, of_keras):  # Only the order of sums differs in float64.
            np.testing.assert_allclose(served[loader], chief["before"], rtol=0, atol=1e-12)
        # `test_tables.py` bounds the error of each row. These are a few hundredths of the outputs' range.
        np.testing.assert_allclose(int8[loader], chief["before"], rtol=0, atol=0.02 * np.ptp(chief["before"]))
    # Before any request, each hash table has its IDs and a version. The third is that of the candidates.
    assert len(of_keras["indexed"]) == 3 and min(of_keras["indexed"]) > 1
    assert {count + 1 for count in chief["occupied"]} <= set(of_keras["indexed"])
    assert trained["indexed"] == int8["indexed"] == []
    # A request decodes only its rows.
    assert int8["largest_floats"] < programs.NUM_ROWS * programs.WIDTH <= trained["largest_floats"]
