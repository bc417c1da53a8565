"""The benchmark of counts on emulated GPUs, at toy size."""

import json

import pytest

from benchmarks import gpu_counts
from tests.support import gpu_emulator as emulator
from tests.support.gpu_emulator.traffic import Event

pytestmark = [pytest.mark.processes, pytest.mark.full]


def test_known_events_give_their_counts_and_verdicts():
    product = Event("op", "GPU:0", "MatMul", "", 0)
    events = [
        *[product, Event("nccl", "GPU:0", "all-reduce float", "loss", 4), product, product],
        *[Event("nccl", "GPU:0", "all-reduce float", "gradients", 992), product],
        *[Event("nccl", "GPU:0", "all-gather int32", "", 8), Event("to host", "GPU:0", "float", "", 4)],
        Event("op", "CPU:0", "EagerPyFunc", "", 0),
    ]
    counts = gpu_counts.count(events, num_steps=1, weight_bytes=1000)
    assert counts == {
        **{"kernels": 4, "xla_programs": 0, "nccl_calls": 3, "traffic": 1.0, "early_products": 0.75},
        **{"size_gathers": 1, "host_copies": 1, "python_calls": 1},
    }
    row = {"library": "tfdist_ext", "loop": "fit", **counts}
    assert "| 4 (limit 60: met) |" in gpu_counts.line_of(row | {"case": "default"})
    assert "| 0.75 (limit 0.7: MISSED) |" in gpu_counts.line_of(row | {"case": "jit_compile=False"})


@pytest.mark.skipif(emulator.why_not() is not None, reason=f"{emulator.why_not()}")
def test_every_layout_and_library_is_counted(tmp_path, capsys):
    gpu_counts.main(["--width", "32", "--output", str(tmp_path / "counts.json")])
    results = json.loads((tmp_path / "counts.json").read_text())["results"]
    rows = {(row["layout"], row["library"], row["case"]): row for row in results}
    assert len(rows) == 3 + 2 * (4 + 7)
    assert capsys.readouterr().out.partition("| two workers |")[2].count("(limit ") == 9
    alone = rows["one GPU", "Keras", "default"]
    assert (alone["xla_programs"], alone["nccl_calls"]) == (1, 0)
    for layout in ("one process", "two workers"):
        assert rows[layout, "TensorFlow", "compiled gradients"]["xla_programs"] == 1
        assert rows[layout, "TensorFlow", "default"]["xla_programs"] == 0
        for library in ("TensorFlow", "tfdist_ext"):
            # Each gradient is summed once; a few scalars add to its 34 kB.
            assert rows[layout, library, "default"]["traffic"] == pytest.approx(1, abs=0.01)
