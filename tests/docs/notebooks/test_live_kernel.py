"""One kernel trains a baseline, compares policies, launches processes and is interrupted, twice over."""

import os
import sys
import uuid

import psutil
import pytest
from jupyter_client.kernelspec import KernelSpec
from jupyter_client.manager import KernelManager

from tests.docs.notebooks import execution

pytestmark = pytest.mark.processes
BASELINE = """
import functools, time, keras, numpy as np, tensorflow as tf, tfdist_ext

keras.config.set_floatx("float64")
x = np.random.default_rng(0).normal(size=(32, 3))
y = x.sum(axis=1, keepdims=True)

def make_model():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dropout(0.2), keras.layers.Dense(1)])
    model.compile("sgd", "mse", jit_compile=False)
    return model

def train(make_strategy, batch_size=8):
    with make_strategy().scope():
        keras.utils.set_random_seed(1)
        model = make_model()
    model.fit(x, y, batch_size=batch_size, shuffle=False, verbose=2)
    return model

baseline = train(tf.distribute.get_strategy)
expected = baseline.predict(x, verbose=0)
lookup = keras.layers.StringLookup()
lookup.adapt(["b", "a", "b"])
dataset = tf.data.Dataset.from_tensor_slices((x, y)).batch(8)
compare = functools.partial(tfdist_ext.diagnostics.compare_policies, dataset=dataset, step_seconds=1.0)

def check(model):
    np.testing.assert_allclose(model.predict(x, verbose=0), expected, rtol=1e-10)
"""
COMPARISON = """
comparison = compare(make_model, policies=[tfdist_ext.Asynchronous()], num_workers=WORKERS, num_batches=6)
# An epoch of four batches takes two steps on either cluster, and the other two batches take one.
assert (comparison.runs[0].num_workers, comparison.runs[0].curve[-1].seconds) == (WORKERS, 3)
comparison.table(target=1e9)
"""
BASELINE_AGAIN = """
check(baseline)
baseline.save("baseline.keras")
assert lookup(["a", "b"]).numpy().tolist() == [2, 1] and len(list(dataset)) == 4
check(train(tfdist_ext.MirroredStrategy))
"""
ON_WORKERS = "check(tfdist_ext.notebook_launcher(train, args=(tfdist_ext.MultiWorkerMirroredStrategy,)))"
ON_SERVERS = """
rounds = lambda: tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.Synchronous())
check(tfdist_ext.notebook_launcher(train, args=(rounds, 4), num_ps=1))
"""
ENDLESS_JOB = """
def endless():
    model = train(tfdist_ext.MultiWorkerMirroredStrategy)
    print("Press stop", flush=True)
    model.fit(x, y, epochs=10**9, verbose=0)

tfdist_ext.notebook_launcher(endless)
"""
ENDLESS_COMPARISON = """
def announced():
    model = make_model()
    model.evaluate = lambda *args, **kwargs: print("Press stop", flush=True) or {"loss": 0.0}
    return model

compare(announced, policies=[tfdist_ext.Synchronous()], num_workers=WORKERS, num_batches=10**8)
"""
FAILING = """def fail():
    return 1 / 0

tfdist_ext.notebook_launcher(fail, num_workers=1)
"""


class Kernel(KernelManager):
    kernel_spec = KernelSpec(argv=[sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"])


def processes_with(marker):
    return [one.pid for one in psutil.process_iter(["environ"]) if marker in (one.info["environ"] or ())]


@pytest.fixture
def run(tmp_path, tmp_path_factory):
    """Runs a cell, presses the stop button if it asks for that, and returns its output."""
    marker, sockets = f"KERNEL_{uuid.uuid4().hex}", tmp_path_factory.mktemp("k")
    kernel = Kernel(connection_file=f"{tmp_path}/kernel.json", transport="ipc", ip=f"{sockets}/s")
    kernel.start_kernel(cwd=tmp_path, env={**os.environ, marker: "1", "IPYTHONDIR": str(tmp_path)})
    client = kernel.client()

    def run_cell(source, error=None):
        shown = []

        def show(message):
            content, was_asked = message["content"], "Press stop" in "".join(shown)
            shown.append(
                content.get("text")
                or content.get("evalue")
                or content.get("data", {}).get("text/markdown", "")
            )
            if "Press stop" in "".join(shown) and not was_asked:
                kernel.interrupt_kernel()

        reply = client.execute_interactive(
            source, output_hook=show, stop_on_error=False, timeout=execution.CELL_TIMEOUT_SECONDS
        )["content"]
        assert reply.get("ename") == error, "\n".join([*shown, *reply.get("traceback", ())])
        assert processes_with(marker) == [kernel.provisioner.pid]
        return "".join(shown)

    try:
        client.start_channels()
        client.wait_for_ready(execution.CELL_TIMEOUT_SECONDS)
        yield run_cell
    finally:
        client.stop_channels()
        kernel.shutdown_kernel(now=True)
    assert not processes_with(marker)


@pytest.mark.parametrize("launches", [False, pytest.param(True, marks=pytest.mark.full)])
def test_every_cell_runs_twice(run, launches):
    for num_workers in (2, 3):
        run(f"WORKERS = {num_workers}")
        run(BASELINE)
        assert "| worker-seconds to target |" in run(COMPARISON)
        run(ENDLESS_COMPARISON, "KeyboardInterrupt")
        run(BASELINE_AGAIN)
        if launches:
            for cell in (ON_WORKERS, ON_SERVERS):
                assert run(cell).count("4/4 - ") == 1
            run(ENDLESS_JOB, "KeyboardInterrupt")
            assert "line 2, in fail\n    return 1 / 0" in run(FAILING, "TaskFailedError")
