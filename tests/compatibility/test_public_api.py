"""Nothing that a release made public is removed or changed incompatibly."""

import inspect
import json
import pkgutil

import pytest

import tfdist_ext
from tests.compatibility import api_snapshot
from tests.docs import declarations
from tfdist_ext import deprecated

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("ignore:tfdist_ext:DeprecationWarning")]
LINES = api_snapshot.SNAPSHOT.read_text().splitlines()


def accepts(old: list[str], new: list[str], aliases: dict[str, str]) -> bool:
    """Returns whether every call that matched the signature `old` also matches `new`."""
    defaults = dict(parameter.partition("=")[::2] for parameter in new)
    positional = list(defaults)[: [*new, "*"].index("*")]
    defaults.pop("*", None)
    for position, parameter in enumerate(old):
        name, _, default = parameter.partition("=")
        if name == "*":
            continue
        name = name if name in defaults else aliases.get(name, name)
        if name not in defaults or (
            "*" not in old[:position] and positional[position : position + 1] != [name]
        ):
            return False
        # A default may become None, which then selects a value at run time.
        if defaults.pop(name) not in (default, "None") and default:
            return False
    return all(defaults.values())


def instance_attributes(cls: type) -> set[str]:
    """Returns the attributes that a class of this package or its bases annotate or document."""
    bases = [base for base in cls.__mro__ if base.__module__.startswith("tfdist_ext")]
    return set().union(*map(inspect.get_annotations, bases), *map(declarations.documented_attributes, bases))


def is_kept(entry: api_snapshot.Entry) -> bool:
    kind, path, *details = entry
    if kind in ("event", "flag", "variable"):
        return entry in api_snapshot.string_entries()
    try:
        value = pkgutil.resolve_name(path)
    except (AttributeError, ImportError):
        return False
    if kind == "member":
        return hasattr(value, details[0]) or details[0] in instance_attributes(value)
    if kind == "bases":
        return set(details[0]) <= {base.__name__ for base in value.__mro__}
    if kind == "call" and details[0] is not None:
        function = value.__init__ if inspect.isclass(value) else value
        return accepts(
            details[0], api_snapshot.parameters(value), getattr(function, "deprecated_keywords", {})
        )
    return True


def test_everything_in_the_snapshot_is_still_available() -> None:
    broken = [line for line in LINES if not is_kept(json.loads(line))]
    assert LINES and not broken, f"Add aliases to {deprecated.__name__} for:\n" + "\n".join(broken)


def test_the_snapshot_covers_the_current_api() -> None:
    assert api_snapshot.current_lines() - set(LINES) == set(), (
        "Run `python -m tests.compatibility.api_snapshot`."
    )


def test_only_declared_names_become_public(monkeypatch: pytest.MonkeyPatch) -> None:
    def helper() -> None:
        """A documented function."""

    before = list(api_snapshot.python_entries())
    helper.__module__ = "tfdist_ext.errors"
    for owner in (tfdist_ext.errors, tfdist_ext.checkpoint, tfdist_ext.MultiWorkerMirroredStrategy):
        monkeypatch.setattr(owner, "helper", helper, raising=False)
    monkeypatch.setattr(tfdist_ext.checkpoint, "__all__", [*tfdist_ext.checkpoint.__all__, "helper"])
    assert list(api_snapshot.python_entries()) == before

    declared = declarations.in_text(
        ".. autofunction:: tfdist_ext.errors.helper\n"
        ".. autoclass:: tfdist_ext.MultiWorkerMirroredStrategy\n   :members: is_leader,\n      helper\n"
    )
    monkeypatch.setattr(declarations, "read", lambda: declared)
    assert [entry for entry in api_snapshot.python_entries() if "helper" in entry[1]] == [
        ["call", "tfdist_ext.errors:helper", []],
        ["call", "tfdist_ext:MultiWorkerMirroredStrategy.helper", []],
    ]


def test_removals_and_incompatible_signatures_are_detected() -> None:
    policy = "tfdist_ext:Synchronous"
    assert is_kept(["call", policy, ["num_backup_workers=0"]])
    for entry in (
        ["name", "tfdist_ext:Removed"],
        ["name", "tfdist_ext.removed:Name"],
        ["member", policy, "removed"],
        ["call", policy, ["*", "removed=0"]],
        ["call", policy, ["max_staleness=0", "num_backup_workers=0"]],
        ["call", policy, ["num_backup_workers=1"]],
        ["call", "tfdist_ext.data:rows_per_replica", ["num_rows"]],
        ["bases", "tfdist_ext:TfdistError", ["KeyError"]],
        ["event", "step_applied", "removed"],
        ["flag", "run", "--removed"],
    ):
        assert not is_kept(entry), entry
