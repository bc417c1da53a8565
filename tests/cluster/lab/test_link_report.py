"""The run report of a job on several hosts counts the bytes that cross each link."""

import contextlib
import json
import os
import subprocess
import sys

import pytest

from tfdist_ext._src.tools.launch.commands import report
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]

SCRIPT = """
import sys
import keras, numpy as np, tfdist_ext

options = {"elastic": tfdist_ext.Elastic(min_workers=3)} if sys.argv[1] == "elastic" else {}
with tfdist_ext.MultiWorkerMirroredStrategy(**options).scope():
    model = keras.Sequential([keras.Input((1000,)), keras.layers.Dense(500, use_bias=False)])
    model.compile("sgd", "mse")
x = np.ones((600, 1000), "float32")
model.fit(x, x[:, :500], batch_size=6, verbose=0)
"""


@pytest.mark.parametrize("kind", ["fixed", "elastic"])
def test_each_host_sends_the_gradients_once_per_step(tmp_path, kind):
    (tmp_path / "train.py").write_text(SCRIPT)
    with lab.Lab(2) as network, contextlib.ExitStack() as stack:
        hosts = [network.hosts[index] for index in (0, 1, 0)]
        for host in network.hosts:
            host.run("hostname", "node")
            host.limit(100)
        cluster = {"worker": [f"{host.address}:{2222 + index}" for index, host in enumerate(hosts)]}
        variables = {"TFDIST_EXT_REPORT": str(tmp_path), "TFDIST_EXT_CLUSTER_SECRET": "a" * 32}
        workers = []
        for index, host in enumerate(hosts):
            config = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}})
            command = host.command([sys.executable, str(tmp_path / "train.py"), kind])
            workers.append(subprocess.Popen(command, env={**os.environ, **variables, "TF_CONFIG": config}))
            stack.callback(workers[-1].wait)
            stack.callback(workers[-1].kill)
        assert [worker.wait(600) for worker in workers] == [0, 0, 0]
    assert "Link of node (worker:0 and 1 more)" in report.write(str(tmp_path))
    links = json.loads((tmp_path / "report.json").read_text())["hosts"]
    assert [link["workers"] for link in links] == [["worker:0", "worker:2"], ["worker:1"]]
    # 500,000 float32 gradients. A period of about 30 steps may gain or lose half of one at either end.
    assert [link["bytes_per_step"] for link in links] == pytest.approx([2e6, 2e6], rel=0.05)
