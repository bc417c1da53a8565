"""`tfdist-ext manifest kubernetes --pod-template` changes the pods of every kind, or explains why it cannot."""

import kubernetes_validate
import pytest
import yaml

from tfdist_ext._src.tools.launch.commands import manifest

pytestmark = pytest.mark.processes
TEMPLATE = """
metadata:
  labels: {team: vision}
  annotations: {example.com/owner: kim}
spec:
  serviceAccountName: trainer
  securityContext: {runAsUser: 2000, fsGroup: null}
  tolerations: [{key: spot, operator: Exists}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: images}}]
  initContainers: [{name: proxy, image: proxy, restartPolicy: Always}]
  containers:
    - name: main
      env:
        - {name: TFDIST_EXT_START_TIMEOUT_SECONDS, value: "60"}
        - {name: HOME, $patch: delete}
        - {name: PYTHONUNBUFFERED, valueFrom: {configMapKeyRef: {name: settings, key: unbuffered}}}
        - {name: SHARD, value: "1e3"}
      volumeMounts: [{name: data, mountPath: /data}]
      resources: {limits: {cpu: 4}}
      livenessProbe: {failureThreshold: 90}
---
metadata:
  labels: {app.kubernetes.io/component: worker}
spec:
  nodeSelector: {pool: gpus}
  tolerations: [{key: gpu, operator: Exists}]
  containers: [{name: main, resources: {limits: {nvidia.com/mig-1g.5gb: 1}}}]
"""


@pytest.fixture
def generate(tmp_path, capsys):
    def call(template, kind="job"):
        path = tmp_path / "pod.yaml"
        if template is not None:
            path.write_bytes(template if isinstance(template, bytes) else template.encode())
        flags = ["--kind", kind, "--ps", "1", "--memory", "1Gi", "--volume", "claim:/checkpoints"]
        manifest.main(["kubernetes", "--image", "i", *flags, "--pod-template", str(path), "--", "train"])
        return list(yaml.safe_load_all(capsys.readouterr().out))

    return call


def pods_of(objects):
    """Returns the pod of each type of task."""
    spec = objects[-1]["spec"]
    jobs = [one["template"] for one in spec.get("replicatedJobs", ())] or objects[3:]
    specs = spec["tfReplicaSpecs"].values() if "tfReplicaSpecs" in spec else [job["spec"] for job in jobs]
    return {
        one["template"]["metadata"]["labels"]["app.kubernetes.io/component"]: one["template"] for one in specs
    }


@pytest.mark.parametrize("kind", ["job", "jobset", "tfjob"])
def test_a_template_is_merged_by_name(generate, kind):
    objects = generate(TEMPLATE, kind)
    assert objects[-1]["metadata"]["labels"]["team"] == "vision"
    pods = pods_of(objects)
    assert list(pods) == ["chief", "worker", "ps"]
    for name, pod in pods.items():
        whole = {"apiVersion": "v1", "kind": "Pod", **pod}
        kubernetes_validate.validate(whole, kubernetes_validate.latest_version(), strict=True)
        spec, is_worker = pod["spec"], name == "worker"
        (main,) = spec["containers"]
        assert pod["metadata"]["labels"].items() >= {
            ("team", "vision"),
            ("app.kubernetes.io/instance", "train"),
        }
        assert pod["metadata"]["annotations"]["example.com/owner"] == "kim"
        assert spec["serviceAccountName"] == "trainer" and main["command"][-1] == "train"
        assert (spec["securityContext"]["runAsUser"], spec["securityContext"]["runAsNonRoot"]) == (2000, True)
        assert "fsGroup" not in spec["securityContext"]
        assert [one["key"] for one in spec["tolerations"]] == ["gpu" if is_worker else "spot"]
        assert spec.get("nodeSelector") == ({"pool": "gpus"} if is_worker else None)
        assert [one["name"] for one in spec["volumes"]] == ["checkpoints", "data"]
        assert [one["mountPath"] for one in main["volumeMounts"]] == ["/checkpoints", "/data"]
        assert spec["initContainers"][0]["securityContext"] == main["securityContext"]
        gpus = {"nvidia.com/mig-1g.5gb": 1} if is_worker else {}
        assert main["resources"]["limits"] == {"memory": "1Gi", "cpu": 4, **gpus}
        assert (main["livenessProbe"]["failureThreshold"], main["livenessProbe"]["periodSeconds"]) == (90, 10)
        variables = {one.pop("name"): one for one in main["env"]}
        assert len(variables) == len(main["env"]) and "HOME" not in variables
        assert variables["TFDIST_EXT_START_TIMEOUT_SECONDS"] == {"value": "60"}
        assert variables["SHARD"] == {"value": "1e3"} and list(variables["PYTHONUNBUFFERED"]) == ["valueFrom"]
        assert ("CUDA_VISIBLE_DEVICES" in variables) != is_worker


def test_a_whole_pod_can_remove_the_defaults(generate):
    template = """{"apiVersion": "v1", "kind": "Pod", "spec": {
        "securityContext": null, "containers": [{"name": "main", "livenessProbe": null}]
    }}"""
    spec = pods_of(generate(template))["worker"]["spec"]
    assert "securityContext" not in spec and "livenessProbe" not in spec["containers"][0]


def main_with(fields):
    return f"spec: {{containers: [{{name: main, {fields}}}]}}"


@pytest.mark.parametrize(
    ("template", "message"),
    [
        (None, "pod.yaml: No such file"),
        (b"\xff", "pod.yaml: is not valid utf-8"),
        ("spec: [", "invalid YAML"),
        ("# Nothing.", "the file is empty"),
        ("- spec", "expected a Pod"),
        ("kind: Job", "expected a Pod"),
        ("tolerations: []", "unknown field `tolerations`"),
        ("spec:", "`spec` must be a mapping"),
        ("spec: {securityContext: 1}", "`spec.securityContext` must be a mapping"),
        ("spec: {volumes: {name: data}}", "`spec.volumes` must be a list whose entries have a `name`"),
        ("spec: {$patch: replace}", "the only directive"),
        ("spec: {volumes: [{name: data, $patch: replace}]}", "the only directive"),
        ("metadata: {name: other}", "`metadata.name` cannot be set"),
        ("metadata: {labels: {version: 1}}", "`metadata.labels.version` must be a string"),
        ("metadata: {labels: {app.kubernetes.io/instance: other}}", "use --name"),
        ("metadata: {labels: {app.kubernetes.io/component: trainer}}", "one of chief, worker"),
        ("metadata: {labels: {kueue.x-k8s.io/queue-name: team}}", "use --queue"),
        ("spec: {restartPolicy: Always}", "use --max-restarts"),
        ("spec: {subdomain: other}", "find each other"),
        ("spec: {hostNetwork: true}", "ClusterFirstWithHostNet"),
        ("spec: {securityContext: {runAsUser: 0}}", "`runAsNonRoot: false`"),
        ("spec: {containers: [{name: proxy}]}", "list a sidecar under `initContainers`"),
        (main_with("command: [other]"), "after `--`"),
        (main_with("$patch: delete"), "needs this container"),
        (main_with("env: [{name: TF_CONFIG, value: '{}'}]"), "`TF_CONFIG` cannot be set"),
        (main_with("env: [{name: RATE, value: 0.1}]"), "env[RATE]` must be a string"),
    ],
)
def test_a_template_that_cannot_work_is_rejected(generate, capsys, template, message):
    with pytest.raises(SystemExit, match="2"):
        generate(template)
    output, errors = capsys.readouterr()
    assert message in errors and not output
