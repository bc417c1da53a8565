"""On a TPU, `tfdist-ext selftest` accepts rounding, and rejects TensorFlow's step and an inexact resume."""

import contextlib
import io
import os
import re
import subprocess
import sys

import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import tpu_emulator as emulator
from tfdist_ext import checkpoint
from tfdist_ext._src.tools.launch.checks import selftest, selftest_checks, selftest_tpu

pytestmark = [pytest.mark.processes, pytest.mark.full]


def lines_of(output):
    return {line[:12].strip(): line[13:] for line in output.splitlines()}


def difference_in(text):
    return float(re.search(r" by (\S+)", text)[1])


def on_cores(cores, match_single_device=True):
    resolver = emulator.resolver(cores)
    topology = tf.tpu.experimental.initialize_tpu_system(resolver)
    return tfdist_ext.TPUStrategy(resolver, match_single_device=match_single_device), topology


@pytest.mark.parametrize("cores", [1, 8])
def test_the_command_passes_and_prints_what_a_report_needs(tmp_path, cores):
    done = subprocess.run(
        [sys.executable, "-m", "tfdist_ext", "selftest", "--directory", tmp_path],
        env=os.environ | emulator.environment(cores),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "will differ" not in done.stderr and "Resuming from" not in done.stderr
    lines = lines_of(done.stdout)
    assert f"tensorflow {tf.__version__}, libtpu " in lines["versions"]
    assert len(lines["devices"].split()) == 1 + cores
    assert "not compared" in lines["one core"] if cores == 1 else difference_in(lines["one core"]) < 1e-4
    assert difference_in(lines["CPU"]) < 1e-4 and difference_in(lines["checkpoint"]) == 0
    assert lines["result"] == "all checks passed" and not list(tmp_path.iterdir())


@pytest.mark.tpu
def test_tensorflows_step_fails_both_comparisons(monkeypatch):
    # Its partial batch cannot be emulated.
    monkeypatch.setattr(selftest_tpu, "_LAST_BATCH_SIZE", selftest_tpu._BATCH_SIZE)
    for cores in (2, 8):
        strategy, topology = on_cores(cores, match_single_device=False)
        with pytest.raises(
            selftest_checks.CheckFailedError, match="all differences: hidden/kernel"
        ) as caught:
            selftest_tpu.equality_with_one_core(strategy, topology)
        assert difference_in(str(caught.value)) > 0.2
    with pytest.raises(selftest_checks.CheckFailedError, match="differs from the CPU") as caught:
        selftest_tpu.equality_with_cpu(strategy)


def to_bfloat16(x):
    """Rounds with integers, because XLA may remove a pair of casts."""
    return tf.bitcast(tf.bitwise.bitwise_and(tf.bitcast(x, tf.int32) + 2**15, -(2**16)), tf.float32)


@pytest.mark.tpu
def test_products_in_bfloat16_are_within_the_tolerances(monkeypatch):
    exact = tf.matmul

    @tf.custom_gradient
    def rounded(a, b):
        a, b = to_bfloat16(a), to_bfloat16(b)
        return exact(a, b), lambda g: (
            exact(to_bfloat16(g), b, transpose_b=True),
            exact(a, to_bfloat16(g), transpose_a=True),
        )

    def matmul(a, b, **options):
        return rounded(a, b) if tf.distribute.has_strategy() else exact(a, b, **options)

    monkeypatch.setattr(tf, "matmul", matmul)
    strategy, topology = on_cores(8)
    assert difference_in(selftest_tpu.equality_with_one_core(strategy, topology)) < 0.01
    assert 1e-4 < difference_in(selftest_tpu.equality_with_cpu(strategy)) < 0.01
    assert len(emulator.compilations) == 3


@pytest.mark.tpu
def test_a_failure_does_not_hide_later_checks_and_a_resume_must_be_exact(monkeypatch, tmp_path):
    restore = checkpoint.TrainingCheckpointManager.restore_or_initialize

    def restore_inexactly(manager, step):
        restore(manager, step=step)
        if step:
            models[-1].weights[0].assign(models[-1].weights[0].numpy() * (1 + 1e-5))

    models, make_model = [], selftest_tpu._make_model
    monkeypatch.setattr(selftest_tpu, "_make_model", lambda: models.append(make_model()) or models[-1])
    monkeypatch.setattr(checkpoint.TrainingCheckpointManager, "restore_or_initialize", restore_inexactly)
    monkeypatch.setattr(selftest_tpu, "equality_with_one_core", lambda *_: 1 / 0)
    monkeypatch.setattr(selftest_tpu, "equality_with_cpu", lambda _: "equal")
    monkeypatch.setenv("TPU_NAME", "local")
    with contextlib.redirect_stdout(io.StringIO()) as output:
        assert selftest.main(["--megabytes", "1", "--directory", str(tmp_path)]) == 1
    lines = lines_of(output.getvalue())
    assert lines["result"] == "FAILED: one core, checkpoint" and lines["CPU"] == "equal"
    assert 0 < difference_in(lines["checkpoint"]) < 1e-4
