"""Checks the user's pod template, and merges it into the generated pods.

The merge follows Kubernetes' strategic merge patch: mappings are merged, `null` removes a field, the lists in
`_MERGE_KEYS` are merged by key, `$patch: delete` removes one of their entries, and other lists are replaced.

References:
    https://kubernetes.io/docs/tasks/manage-kubernetes-objects/update-api-object-kubectl-patch/
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator
from typing import Any

from tfdist_ext._src.base import input_limits
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.lifecycle.completion import COMPLETION_FILE

CONTAINER = "main"
JOB_LABEL = "app.kubernetes.io/instance"
TYPE_LABEL = "app.kubernetes.io/component"
QUEUE_LABEL = "kueue.x-k8s.io/queue-name"
INDEX_VARIABLE = "TASK_INDEX"

# What a value counts in addition to its characters, because PyYAML needs far more time and memory for it.
_VALUE_BYTES = 64
_TASK_TYPES = ("chief", "worker", "ps", "evaluator")
_MERGE_KEYS = {
    "containers": "name", "initContainers": "name", "env": "name", "volumes": "name", "imagePullSecrets": "name",
    "resourceClaims": "name", "schedulingGates": "name", "volumeMounts": "mountPath", "volumeDevices": "devicePath",
    "ports": "containerPort", "hostAliases": "ip",
}  # fmt: skip
# An entry of these lists has exactly one source, so a new one replaces it.
_REPLACED_ENTRIES = ("env", "volumes")
_MAPPINGS = ("metadata", "labels", "annotations", "spec", "resources")
_REMOVABLE_MAPPINGS = ("securityContext", "requests", "limits")
_NAMES_TASKS = "the tasks find each other by the generated names"
_RESERVED_FIELDS = {
    "restartPolicy": "the job's controller restarts the pods; use --max-restarts",
    "hostname": _NAMES_TASKS,
    "subdomain": _NAMES_TASKS,
}
_RESERVED_LABELS = {JOB_LABEL: "use --name", QUEUE_LABEL: "use --queue, which labels the whole job"}
_RESERVED_VARIABLES = {
    environment.CLUSTER_SECRET: "set it in the environment of this command instead",
    environment.ELASTIC: "use --elastic",
    **dict.fromkeys(
        (
            environment.TF_CONFIG, environment.END_TOGETHER, environment.FREE_RESTARTS, COMPLETION_FILE,
            INDEX_VARIABLE, "JOB_NAMESPACE", "JOB_UID", "POD_UID",
        ),
        "the manifest sets it",
    ),
}  # fmt: skip


@dataclasses.dataclass(frozen=True)
class PodTemplate:
    """The documents of a template file. One with the label `TYPE_LABEL` applies to tasks of that type only."""

    documents: tuple[dict[str, Any], ...] = ()

    @classmethod
    def parse(cls, text: str) -> PodTemplate:
        """Returns the template in a YAML or JSON text.

        Raises:
            ValueError: The text is not a template, or sets a field that would break the job.
        """
        import yaml

        try:
            _check_size(text)
            documents = tuple(one for one in yaml.safe_load_all(text) if one is not None)
        except yaml.YAMLError as error:
            raise ValueError(f"invalid YAML: {' '.join(str(error).split())}") from None
        if not documents:
            raise ValueError("the file is empty; it needs `metadata`, `spec` or both")
        for document in documents:
            for problem in _problems(document):
                raise ValueError(problem)
        return cls(documents)

    @property
    def common_labels(self) -> dict[str, str]:
        """The labels of all pods."""
        return dict(self._merged({}, None).get("metadata", {}).get("labels", {}))

    def applied(self, pod: dict[str, Any], task_type: str) -> dict[str, Any]:
        """Returns a generated pod merged with the documents for all tasks, and then those for its type.

        Raises:
            ValueError: The resulting pod could not start, or could not find its peers.
        """
        pod = self._merged(self._merged(pod, None), task_type)
        spec = pod["spec"]
        for container in (*spec["containers"], *spec.get("initContainers", ())):
            security = spec.get("securityContext", {}) | container.get("securityContext", {})
            if security.get("runAsUser") == 0 and security.get("runAsNonRoot"):
                raise ValueError("--pod-template: `runAsUser: 0` also needs `runAsNonRoot: false`")
        dns_policy = spec.get("dnsPolicy", "ClusterFirst")
        if dns_policy == "Default" or (spec.get("hostNetwork") and dns_policy == "ClusterFirst"):
            raise ValueError(
                "--pod-template: tasks need the cluster's DNS; set `dnsPolicy: ClusterFirstWithHostNet`"
            )
        return pod

    def _merged(self, pod: dict[str, Any], task_type: str | None) -> dict[str, Any]:
        for document in self.documents:
            if document.get("metadata", {}).get("labels", {}).get(TYPE_LABEL) == task_type:
                pod = merge(pod, {key: document[key] for key in ("metadata", "spec") if key in document})
        return pod


def merge(base: Any, patch: Any, field: str = "") -> Any:
    """Returns the result of a strategic merge patch, without changing either argument.

    Example:
        >>> merge({"env": [{"name": "A", "value": "1"}], "x": 1}, {"env": [{"name": "B", "value": "2"}], "x": None})
        {'env': [{'name': 'A', 'value': '1'}, {'name': 'B', 'value': '2'}]}
    """
    if isinstance(patch, dict):
        base = base if isinstance(base, dict) else {}
        merged = base | {key: merge(base.get(key), value, key) for key, value in patch.items()}
        return {key: value for key, value in merged.items() if value is not None}
    if isinstance(patch, list) and field in _MERGE_KEYS:
        key = _MERGE_KEYS[field]
        entries = {entry[key]: entry for entry in base or ()}
        for entry in patch:
            if "$patch" in entry:
                entries.pop(entry[key], None)
            else:
                entries[entry[key]] = merge(
                    None if field in _REPLACED_ENTRIES else entries.get(entry[key]), entry
                )
        return list(entries.values())
    return patch


def _check_size(text: str) -> None:
    """Raises `ValueError` if the documents would be too large or too deep with their aliases expanded."""
    import yaml

    total = 0
    # By anchor, the size and the levels of a value.
    anchors: dict[str | None, tuple[int, int]] = {}
    # For each unfinished collection, its anchor, the total before it, and the deepest level in it.
    unfinished: list[tuple[str | None, int, int]] = []
    for event in yaml.parse(text, yaml.SafeLoader):
        size = levels = 0
        if isinstance(event, yaml.CollectionStartEvent):
            unfinished.append((event.anchor, total, len(unfinished)))
            size = _VALUE_BYTES
            anchors[event.anchor] = size, input_limits.MAX_DEPTH  # An alias inside it would never end.
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before, deepest = unfinished.pop()
            levels = deepest - len(unfinished)
            anchors[anchor] = total - before, levels
        elif isinstance(event, yaml.ScalarEvent):
            size = _VALUE_BYTES + len(event.value)
            anchors[event.anchor] = size, 0
        elif isinstance(event, yaml.AliasEvent):
            size, levels = anchors.get(event.anchor, (_VALUE_BYTES, 0))
        total, level = total + size, len(unfinished) + levels
        if level > input_limits.MAX_DEPTH:
            raise ValueError(f"is nested deeper than the limit of {input_limits.MAX_DEPTH} levels")
        if total > input_limits.MAX_BYTES:
            raise ValueError(f"expands to more than the limit of {input_limits.MAX_BYTES // 2**20} MiB")
        if unfinished and level > unfinished[-1][2]:
            unfinished[-1] = *unfinished[-1][:2], level


def _problems(document: Any) -> Iterator[str]:
    """Yields what is wrong with a document. Each check relies on those before it."""
    if not isinstance(document, dict) or document.get("kind", "Pod") != "Pod":
        yield "expected a Pod, or only its `metadata` and `spec`"
    for key in document.keys() - {"apiVersion", "kind", "metadata", "spec"}:
        yield f"unknown field `{key}`; the fields of a pod belong under `metadata` or `spec`"
    yield from _structure_problems(document, "", "")
    metadata, spec = document.get("metadata", {}), document.get("spec", {})
    for key in metadata.keys() - {"labels", "annotations"}:
        yield f"`metadata.{key}` cannot be set; only `labels` and `annotations` can"
    labels = metadata.get("labels", {})
    if labels.get(TYPE_LABEL, "worker") not in _TASK_TYPES:
        yield f"the label {TYPE_LABEL} selects a type of task, and must be one of {', '.join(_TASK_TYPES)}"
    yield from _reserved("the label", labels, _RESERVED_LABELS)
    yield from _reserved("the field", spec, _RESERVED_FIELDS)
    for container in spec.get("containers", ()):
        if container["name"] != CONTAINER:
            yield (
                f"the container `{container['name']}` would keep the pod from finishing. The training container is "
                f"named `{CONTAINER}`; list a sidecar under `initContainers`, with `restartPolicy: Always`"
            )
        reasons = dict.fromkeys(("command", "args"), "write the command after `--`")
        reasons |= {
            "$patch": "the job needs this container",
            "restartPolicy": _RESERVED_FIELDS["restartPolicy"],
        }
        yield from _reserved(f"in `{CONTAINER}`, the field", container, reasons)
        yield from _reserved(
            "the variable", [one["name"] for one in container.get("env", ())], _RESERVED_VARIABLES
        )


def _reserved(kind: str, names: Collection[str], reasons: dict[str, str]) -> Iterator[str]:
    return (f"{kind} `{name}` cannot be set: {reasons[name]}" for name in names if name in reasons)


def _structure_problems(value: Any, field: str, path: str) -> Iterator[str]:
    """Checks the types that the merge relies on, and those that YAML easily gets wrong. kubectl checks the rest."""
    is_mapping = field in _MAPPINGS or (field in _REMOVABLE_MAPPINGS and value is not None)
    if is_mapping and not isinstance(value, dict):
        yield f"`{path}` must be a mapping"
    if field in _MERGE_KEYS:
        key = _MERGE_KEYS[field]
        if not isinstance(value, list) or not all(
            isinstance(entry, dict) and isinstance(entry.get(key), str | int) for entry in value
        ):
            yield f"`{path}` must be a list whose entries have a `{key}`"
        for entry in value:
            if field == "env" and not isinstance(entry.get("value", ""), str):
                yield f"the value of `{path}[{entry[key]}]` must be a string; put it in quotes"
            fields = {name: one for name, one in entry.items() if (name, one) != ("$patch", "delete")}
            yield from _structure_problems(fields, "", f"{path}[{entry[key]}]")
    elif isinstance(value, dict):
        for name, one in value.items():
            if not isinstance(name, str) or name.startswith("$"):
                yield f"`{name}` in `{path}` is unsupported; the only directive is `$patch: delete` in a list"
            if field not in ("labels", "annotations", "nodeSelector", "volumeAttributes", "matchLabels"):
                yield from _structure_problems(one, name, f"{path}.{name}".lstrip("."))
            elif not isinstance(one, str | None):
                yield f"`{path}.{name}` must be a string; put it in quotes"
