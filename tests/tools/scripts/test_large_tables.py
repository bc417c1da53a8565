"""`--shard-tables --incremental` on an unedited recommender, from training to its export."""

import numpy as np
import pytest
import tensorflow as tf

from tests.support.tiers import short
from tests.synchronous.mirrored.conftest import clean_keras, float64
from tests.tools.scripts import jobs
from tests.tools.scripts.programs import recommender
from tfdist_ext._src.checkpoint.format.layout import ATTACHED
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext.checkpoint import export_model

__all__ = ["clean_keras", "float64"]
pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python", "float64")]

BOTH = "--shard-tables --incremental"
SERVERS = f"{BOTH} --workers 1 --ps 2 --update-policy bounded-staleness:0"
# The flags of a run that is killed, if any, those of the run that ends, and the class of its tables.
RUNS = {
    "uninterrupted": (None, BOTH, "_Table"),
    "more workers": (BOTH, f"{BOTH} --workers 3", "_Table"),
    "flags added": ("", f"{BOTH} --shard-weights", "_Table"),
    "flags removed": (BOTH, "", "MirroredVariable"),
    "elastic": (None, f"{BOTH} --elastic 1:2", "_Table"),
    "servers": (SERVERS, SERVERS, "RowShardedVariable"),
}


@pytest.mark.parametrize("run", short(["uninterrupted"], RUNS))
def test_the_result_and_its_exports_equal_one_process(run, tmp_path, monkeypatch):
    killed, flags, storage = RUNS[run]
    # Servers sum the gradients of repeated IDs, which changes Adagrad.
    monkeypatch.setenv("OPTIMIZER", "sgd" if run == "servers" else "adagrad")
    monkeypatch.chdir(tmp_path)
    recommender.main()
    expected, folder = list(np.load("results.npz").values()), tmp_path / "job"
    command = ["--seed", 7, "--checkpoints", "run", "--checkpoint-every", 2, recommender.__file__]
    if killed is not None:
        done = jobs.train(folder, *killed.split(), *command, KILL_AT="0/9")
        assert done.returncode == 137, done.stderr[-3000:]
    # A run that started over would be killed again.
    done = jobs.succeeded(
        jobs.train(folder, *flags.split(), *command, KILL_AT="" if killed is None else "0/3")
    )
    assert f"Storage: {storage}\n" in done.stdout
    assert "does not reflect" not in done.stderr and "gathers it" not in done.stderr

    assert export_model(recommender.build, folder / "run", folder / "served") == 12
    exports = [tf.saved_model.load(folder / name) for name in ("served", "exported")]
    found = [*(one.serve(recommender.x) for one in exports), *np.load(folder / "results.npz").values()]
    for value, reference in zip(found, expected[:1] * 2 + expected, strict=True):
        np.testing.assert_allclose(value, reference, 0, 1e-13)  # Only the order of float64 sums differs.
    newest = max(open_directory(folder / "run/model-1").records(), key=lambda record: record.step)
    # At most 50 of the 80,000 rows change. A tenth of one table leaves room for the other state.
    state = [file for file in newest.manifest.files if not file.name.startswith(ATTACHED)]
    is_small = sum(file.num_bytes for file in state) < recommender.ROWS * 8 * 8 / 10
    assert is_small == ("--incremental" in flags)
