"""Readers reject unknown format versions and accept files without a version."""

import json
import pathlib

import pytest

from tfdist_ext._src.cluster.run_records.recording.files import read_records
from tfdist_ext._src.tools.launch.commands import command
from tfdist_ext.placement import PlacementTable, Plan

pytestmark = pytest.mark.quick

PLAN = Plan(devices={"a": "CPU:0"}, method="greedy", predicted_seconds=1.0, cut_bytes=0)
TABLE = PlacementTable.largest_first({"kernel": 8, "bias": 4}, 2)


@pytest.mark.parametrize("value", [PLAN, TABLE], ids=["plan", "table"])
def test_placement_json_is_versioned(value: Plan | PlacementTable) -> None:
    fields = json.loads(value.to_json())
    assert fields.pop("format") == 1
    assert value.from_json(value.to_json()) == value.from_json(json.dumps(fields)) == value
    with pytest.raises(ValueError, match="unsupported format version 2.*Upgrade"):
        value.from_json('{"format": 2}')
    for version in (0, "1", True, None):
        with pytest.raises(ValueError, match="invalid format version"):
            value.from_json(json.dumps({**fields, "format": version}))
    for text in ("[]", "{}"):
        with pytest.raises(ValueError, match="Argument `text`"):
            value.from_json(text)


def write_record(directory: pathlib.Path, record: dict[str, object]) -> None:
    (directory / "records").mkdir()
    (directory / "records/worker-0-1.jsonl").write_text(json.dumps(record) + "\n")


@pytest.mark.parametrize("record", [{"kind": "process"}, {"kind": "process", "format": 1}])
def test_run_records_open_with_or_without_a_version(
    record: dict[str, object], tmp_path: pathlib.Path
) -> None:
    write_record(tmp_path, record)
    assert read_records(tmp_path) == [record]


@pytest.mark.parametrize("arguments", [["report"], ["top", "--once"]])
def test_commands_reject_newer_run_records(
    arguments: list[str], tmp_path: pathlib.Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_record(tmp_path, {"kind": "process", "format": 99})
    assert command.main([*arguments, str(tmp_path)]) == 1
    assert "worker-0-1.jsonl has unsupported format version 99" in capsys.readouterr().err
