"""Unchanged keras-hub models with `shard_weights` equal one device, from `from_preset` to `save_to_preset`."""

import functools
import re

import numpy as np
import pytest

keras_hub = pytest.importorskip("keras_hub", reason="Needs keras-hub; run `.ci/full models`.")

from examples.large_model.train_test import LAUNCHER, PROGRAM, output_of  # noqa: E402
from tests.conformance.models import pretrained  # noqa: E402

pytestmark = [pytest.mark.processes, pytest.mark.packages, pytest.mark.full]
# By name: the options of the job, and the tolerance. Llama normalizes in float32 under any policy, and Keras creates
# LoRA weights in float32.
CASES = {
    **{name: ({"name": name}, 1e-12) for name in ("gpt2", "bert", "resnet")},
    "llama": ({"name": "llama"}, 1e-6),
    "lora": ({"name": "gpt2", "lora": True, "policy": "float32"}, 2e-6),
}


@pytest.fixture(autouse=True)
def _restores_precision():
    yield
    pretrained.configure("float32")


def largest_difference(found, expected):
    pairs = zip(found, expected, strict=True)
    return max(np.abs(np.asarray(a, "float64") - np.asarray(b, "float64")).max() for a, b in pairs)


@pytest.mark.parametrize("name", CASES)
def test_whole_job(name, worker_pool, tmp_path):
    options, tolerance = CASES[name][0] | {"folder": str(tmp_path)}, CASES[name][1]
    run = functools.partial(worker_pool.run, pretrained.on_workers, timeout_seconds=600, **options)
    pretrained.save_preset(options["name"], str(tmp_path), options.get("policy", "float64"))
    expected = pretrained.job(None, checkpoints="alone", **options)
    tuned = keras_hub.models.Backbone.from_preset(str(tmp_path / "alone tuned")).get_weights()
    for count in (3, 2):
        results = run(num_workers=count, checkpoints=str(count))
        for result in results:
            assert largest_difference(result["values"], expected["values"]) <= tolerance
            assert result.get("generated") == expected.get("generated")
            assert result["held"] < 1.2 / count
        saved = keras_hub.models.Backbone.from_preset(str(tmp_path / f"{count} tuned"))
        assert largest_difference(saved.get_weights(), tuned) <= tolerance
    # Step 1 is in the middle of an accumulation.
    resumed, _ = run(checkpoints="2", step=1)
    assert resumed["first"] == 1 and largest_difference(resumed["values"], results[0]["values"]) == 0
    for other in (
        run(checkpoints="alone", step=1)[0],
        pretrained.job(None, checkpoints="3", step=1, **options),
    ):
        assert other["first"] == 1
        assert largest_difference(other["values"], expected["values"]) <= tolerance


def test_mixed_bfloat16_equals_data_parallelism(worker_pool, tmp_path):
    options = {"name": "gpt2", "folder": str(tmp_path), "policy": "mixed_bfloat16", "timeout_seconds": 600}
    pretrained.save_preset("gpt2", str(tmp_path), "mixed_bfloat16")
    expected, _ = worker_pool.run(pretrained.on_workers, shard_weights=False, checkpoints="data", **options)
    for result in worker_pool.run(pretrained.on_workers, **options):
        assert largest_difference(result["values"][:-3], expected["values"][:-3]) <= 1e-6
        assert result["generated"] == expected["generated"]


def test_generate_after_training_in_a_pipeline(worker_pool):
    tokens, logits = pretrained.staged()
    for result in worker_pool.run(pretrained.staged, num_stages=2, timeout_seconds=600):
        np.testing.assert_array_equal(result[0], tokens)
        np.testing.assert_allclose(result[1], logits, rtol=0, atol=1e-12)


def test_the_example_fine_tunes_and_generates(tmp_path):
    program = [
        PROGRAM[0],
        "-m",
        "examples.large_model.fine_tune",
        "--text=LICENSE",
        f"--directory={tmp_path}",
    ]
    output = output_of(*LAUNCHER, *program, "--max-length=8")
    before, _, after, _ = map(float, re.findall(r"test loss at step \d+: (\S+)", output))
    first, second = re.findall(r"generated: '(You may .*)'", output)
    assert after < before - 0.1 and first == second
    assert keras_hub.models.CausalLM.from_preset(str(tmp_path / "preset")).count_params() == 81_912_576
