"""A stored chain with an `EmbeddingCollection` keeps its table names, keys and partitions."""

import json
import shutil

import numpy as np

from tests.stored_data.golden_collection import GOLDEN, IDS, build, train
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext.checkpoint import warm_start
from tfdist_ext.layers import TableConfig


def test_a_resumed_run_matches_the_uninterrupted_run(tmp_path):
    assert len(open_directory(GOLDEN / "run").newest_first()[0].bases) == 1
    step, rows = train(shutil.copytree(GOLDEN / "run", tmp_path / "run"))
    assert step == 4
    # Rounding differs between CPUs: two float32 steps of about 1e-7 each.
    np.testing.assert_allclose(rows, json.loads((GOLDEN / "run.json").read_text()), rtol=0, atol=2e-7)


def test_tables_keep_their_rows_behind_new_ones():
    same, larger = build(), build(ads=TableConfig(3, 4), apps=TableConfig(3, 4, raw_ids=True))
    for model in (same, larger):
        assert not warm_start(model, GOLDEN / "run").unused
    np.testing.assert_array_equal(larger(np.pad(IDS, [[0, 0], [0, 2]]))[:, :16], same(IDS))
