"""The real `kubectl` decodes the manifests. `--local` keeps it from contacting a server."""

import json
import os
import shutil
import subprocess

import pytest
import yaml

from tests.tools.launch.arguments import ARGUMENTS
from tests.tools.launch.engines.kubelet import expand
from tfdist_ext._src.tools.launch.commands import manifest

KUBECTL = shutil.which("kubectl")
pytestmark = [
    pytest.mark.processes,
    pytest.mark.kubernetes,
    pytest.mark.full,
    pytest.mark.skipif(KUBECTL is None, reason="kubectl is not installed"),
]
# `annotate` decodes any object. `set` decodes into Kubernetes' own types, and so checks the type of each field.
UNTYPED = ["annotate", "absent-"]
TYPED = ["set", "serviceaccount", "trainer"]


@pytest.fixture
def decode(tmp_path):
    def call(command, document):
        done = subprocess.run(
            [KUBECTL, *command, "--local", "--filename=-", "--output=json"],
            input=document, env={"HOME": str(tmp_path), "KUBECONFIG": os.devnull},
            capture_output=True, encoding="utf-8", timeout=60, check=False,
        )  # fmt: skip
        if done.returncode:
            raise ValueError(done.stderr)
        return json.loads(done.stdout)

    return call


@pytest.fixture
def documents(capsys, monkeypatch):
    def call(*flags):
        monkeypatch.setenv("TFDIST_EXT_CLUSTER_SECRET", "1234567890123456e7")
        ambiguous = ["--name", "y", "--image", "1e3", "--volume", "0o17:/checkpoints"]
        assert manifest.main(["kubernetes", *ambiguous, *flags, "--", *ARGUMENTS]) == 0
        return capsys.readouterr().out.split("---\n")[1:]

    return call


@pytest.mark.parametrize("kind", ["job", "tfjob"])
@pytest.mark.parametrize("flags", ["", "--ps 2 --evaluator --gpus 1 --memory 8Gi --trusted-network"])
def test_kubectl_reads_what_was_written(decode, documents, kind, flags):
    pods = []
    for document in documents("--kind", kind, *flags.split()):
        decoded = decode(UNTYPED, document)
        assert not decoded["metadata"].pop("annotations", None)
        assert decoded == yaml.safe_load(document)
        if decoded["kind"] == "Job":
            pods.append(decode(TYPED, document)["spec"]["template"])
        elif decoded["kind"] == "TFJob":
            for replica in decoded["spec"]["tfReplicaSpecs"].values():
                pods.append(
                    decode(TYPED, json.dumps({"apiVersion": "v1", "kind": "Pod", **replica["template"]}))
                )
    assert len(pods) == (4 if flags else 1)
    for pod in pods:
        (container,) = pod["spec"]["containers"]
        assert [expand(word, {"TASK_INDEX": "0"}) for word in container["command"]] == ARGUMENTS


def test_kubectl_reads_an_elastic_job(decode, documents):
    *_, job = documents("--elastic", "2:4")
    (container,) = decode(TYPED, job)["spec"]["template"]["spec"]["containers"]
    assert {"name": "TFDIST_EXT_ELASTIC", "value": "2:4"} in container["env"]


def test_kubectl_rejects_an_unquoted_number(decode, documents):
    with pytest.raises(ValueError, match="cannot unmarshal number"):
        decode(TYPED, documents()[-1].replace('"1e-3"', "1e-3"))
