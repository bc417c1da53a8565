"""Ordinary forms of TF_CONFIG and input files are accepted; invalid or excessive ones get one line with the cause."""

import dataclasses
import json
import math

import pytest

from tests.tools.diagnostics import recorded
from tfdist_ext import notebook_launcher
from tfdist_ext._src.base import input_limits
from tfdist_ext._src.checkpoint.format.manifest import Manifest
from tfdist_ext._src.cluster.discovery import tf_config
from tfdist_ext._src.cluster.discovery.slurm import from_slurm
from tfdist_ext._src.cluster.run_records.analysis import costs
from tfdist_ext._src.tools.launch.checks import doctor
from tfdist_ext._src.tools.launch.commands import command, report, run
from tfdist_ext._src.tools.launch.manifests.pod_template import PodTemplate
from tfdist_ext._src.tools.launch.tuning import settings_file
from tfdist_ext.cluster import from_tf_config
from tfdist_ext.errors import CheckpointCorruptError, ClusterSpecError
from tfdist_ext.placement import PlacementRow, PlacementTable, Plan

pytestmark = pytest.mark.processes


def config(index=1, workers=("127.0.0.1:1", "127.0.0.1:2")):
    return json.dumps({"cluster": {"worker": workers}, "task": {"type": "worker", "index": index}}, indent=1)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "input.json"


@pytest.fixture
def diagnose(path, capsys, monkeypatch):
    monkeypatch.setattr(doctor.patches_report, "about_installation", lambda: ([], []))
    return lambda: (doctor.main(["--tf-config", str(path)]), capsys.readouterr().out)


def problem_of(diagnose):
    code, text = diagnose()
    (line,) = (line for line in text.splitlines() if line.startswith("PROBLEM"))
    assert code == 1
    return line


def price_error(path):
    with pytest.raises(ValueError, match="not a valid price table") as raised:
        costs.read_prices(path)
    (line,) = str(raised.value).splitlines()
    return line


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_encodings_and_crlf_give_the_clean_result(path, diagnose, encoding):
    path.write_text(config())
    clean = diagnose()
    path.write_text(config(), encoding, newline="\r\n")
    assert diagnose() == clean and clean[0] == 0
    path.write_text('{\n"worker": 0.5,\n"ps": "0.25", "chief": 0}\n', encoding, newline="\r\n")
    assert costs.read_prices(path) == {"worker": 0.5, "ps": 0.25, "chief": 0}


def test_the_variable_may_have_a_byte_order_mark_and_brackets_in_strings():
    assert from_tf_config("\ufeff" + config()) == from_tf_config(config())
    assert from_tf_config(json.dumps({"environment": '"[' * 200})).environment == '"[' * 200


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (b"", "is empty"),
        (b"\xef\xbb\xbf\r\n", "is empty"),
        (b'{"caf\xe9": 1}', "save it as UTF-8"),
        (b'{"a": 1,\n}', "is not JSON"),
        (b'{"a": 1\n// hourly\n}', "line 2"),
        (b"# hourly\n{}", "line 1 column 1"),
        (b'{"a": 0,5}', "line 1 column 9"),
        ("{\u201ca\u201d: 1}".encode(), "double quotes"),
        (b'{"a": 1, "a": 2}', "twice"),
        pytest.param(b"[" * 10**6 + b"]" * 10**6, "nested too deeply", id="deep"),
        pytest.param(b"1" * 5000, "too many digits", id="digits"),
    ],
)
def test_invalid_json(path, diagnose, data, cause):
    path.write_bytes(data)
    assert cause in problem_of(diagnose) and cause in price_error(path)


def test_a_large_file_is_rejected(path, diagnose):
    path.write_bytes(b"{}".ljust(input_limits.MAX_BYTES + 1))
    assert "limit of 4 MiB" in problem_of(diagnose) and "limit of 4 MiB" in price_error("/dev/zero")


@pytest.mark.parametrize("index", ["", " ", False, 0.0, 1.0, [], {}, "$RANK"])
def test_an_invalid_index_is_not_the_chief(index):
    with pytest.raises(ClusterSpecError, match="non-negative integer"):
        from_tf_config(config(index))


def test_a_comma_between_addresses_is_named(path, diagnose):
    path.write_text(config(0, ["a:1,a:2"]))
    assert "contains a comma" in problem_of(diagnose)
    path.write_text(config(1, "a:1, a:2"))
    assert 'Write ["a:1", "a:2"]' in problem_of(diagnose)


def test_a_task_warns_about_a_repeated_key(monkeypatch):
    warnings = []
    monkeypatch.setattr(tf_config, "_warn_once", warnings.append)
    assert from_tf_config(config().replace('"worker": [', '"worker": ["a:1"], "worker": [')).world_size == 2
    assert len(warnings) == 1 and "'worker' twice" in warnings[0]


@pytest.mark.parametrize("price", ["NaN", "Infinity", "-1", "true", "null", '"0,5"', '"EUR"', '"nan"', "[1]"])
def test_an_invalid_price_is_named_with_its_key(path, price):
    path.write_text(f'{{"worker": 1, "ps": {price}}}')
    assert f'has {price} for "ps"' in price_error(path)


@pytest.mark.parametrize("address", ["127.0.0.1:{}", "host{}"])
def test_the_output_for_a_large_cluster_is_short(path, diagnose, address):
    path.write_text(config(0, [address.format(number + 1) for number in range(2000)]))
    _, text = diagnose()
    assert len(text) < 4000 and " more" in text


def test_the_error_for_a_large_price_table_is_short():
    run = dataclasses.replace(recorded.steps(num_steps=1), about={"tasks": {"worker": 1}})
    with pytest.raises(ValueError, match="no price for worker") as raised:
        costs.cost_of(run, dict.fromkeys(map(str, range(2000)), 1.0))
    assert len(str(raised.value)) < 400


def test_the_report_of_a_diverged_run_is_valid_json():
    assert report._json({"loss": [float("nan"), float("inf"), 0.1]}) == '{"loss": [null, null, 0.1]}\n'


DEEP = "[" * 10**6 + "]" * 10**6
MANIFEST = "manifest kubernetes --image i"
POD = f"{MANIFEST} --pod-template input"


def chain(link, length):
    """Returns YAML in which each entry refers to the one before it."""
    return "a0: &a0 {x: 1}\n" + "".join(
        f"a{n + 1}: &a{n + 1} {link.replace('@', f'*a{n}')}\n" for n in range(length)
    )


@pytest.mark.parametrize(
    ("words", "content", "cause"),
    [
        ("run --workers 100000", "", "limit is 8192"),
        ("run --workers 1000 --ps 25", "", "limit is 1024 per host"),
        ("run --elastic 1:100000", "", "limit is 8192"),
        ("run --threads 100000000", "", "at most 65536"),
        ("run --hosts a:1000,a:1000", "", "limit of 1024 workers per host"),
        ("run --hosts a --ps 2000", "", "2001 tasks on a"),
        ("run --settings input", '{"settings": {"num_workers": 100000000}}', "limit is 8192"),
        ("run --hostfile input", "a slots=100000000", "limit is 1024"),
        ("run --hostfile input", "".join(f"h{n} slots=1000\n" for n in range(9)), "limit is 8192"),
        ("run --hostfile input", "".join(f"h{n}\n" for n in range(9000)), "limit of 8192 hosts"),
        ("run --hostfile /dev/zero", "", "/dev/zero is larger than the limit of 4 MiB"),
        ("tune --workers 2000", "", "at most 1024"),
        ("tune -- tfdist-ext train --workers 2000 input", "", "limit is 1024 per host"),
        ("demo --workers 2000", "", "at most 1024"),
        ("manifest slurm --ps 100000000", "", "limit is 8192"),
        (f"{MANIFEST} --workers 100000000", "", "limit is 8192"),
        (f"{MANIFEST} --cpus 100000000", "", "at most 65536"),
        (f"{MANIFEST} --pod-template /dev/zero", "", "limit of 4 MiB"),
        (POD, DEEP, "limit of 64 levels"),
        (POD, "spec: &own {a: *own}", "limit of 64 levels"),
        (POD, chain("[@]", 70), "limit of 64 levels"),
        (POD, chain("[@, @]", 40), "expands to more"),
        (POD, chain("{<<: [@, @]}", 25), "expands to more"),
    ],
    ids=lambda value: value[:40],
)
def test_excessive_input_is_a_usage_error(tmp_path, monkeypatch, capsys, words, content, cause):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(run.SshJob, "check", lambda *_: pytest.fail("The job would connect to its hosts."))
    (tmp_path / "input").write_text(content)
    with pytest.raises(SystemExit, match="2"):
        command.main(words.split() if " -- " in words else [*words.split(), "--", "true"])
    assert cause in capsys.readouterr().err


def test_a_pod_template_may_have_aliases():
    template = PodTemplate.parse("metadata: {labels: &both {team: a}, annotations: *both}")
    assert template.documents[0]["metadata"]["annotations"] == {"team": "a"}


def test_the_notebook_launcher_limits_its_tasks():
    with pytest.raises(ValueError, match="limit is 1024 per host"):
        notebook_launcher(print, num_workers=2000)


@pytest.mark.parametrize("hosts", ["n[1-100]-[1-100]", "n" + "[1]" * 2000], ids=["many", "deep"])
def test_an_excessive_node_list(hosts):
    with pytest.raises(ClusterSpecError, match="at most 8192 hosts"):
        from_slurm(environ={"SLURM_STEP_NODELIST": hosts})


@pytest.mark.parametrize("kind", [Plan, PlacementTable, Manifest])
def test_deep_stored_json(kind):
    with pytest.raises((ValueError, CheckpointCorruptError), match="nested too deeply"):
        kind.from_json(DEEP)


def test_an_excessive_run_record(tmp_path, capsys):
    (tmp_path / "records").mkdir()
    with (tmp_path / "records/worker-0-1.jsonl").open("w") as file:
        file.truncate(2**30)
        assert report.main([str(tmp_path)]) == 1 and "limit of 64 MiB" in capsys.readouterr().err
        print(DEEP, file=file, flush=True)
        assert report.main([str(tmp_path)]) == 1 and "nested too deeply" in capsys.readouterr().err


PLAN = Plan(
    devices={"a": "CPU:0"}, method="m", predicted_seconds=math.inf, cut_bytes=8, peak_bytes={"CPU:0": 4}
)
TABLE = PlacementTable((PlacementRow(variable="a", num_bytes=4, task=0),), 1)


@pytest.mark.parametrize(
    ("stored", "field", "value"),
    [
        (PLAN, "devices", ["a"]),
        (PLAN, "devices", {"a": 1}),
        (PLAN, "method", 1),
        (PLAN, "predicted_seconds", "x"),
        pytest.param(PLAN, "predicted_seconds", 10**400, id="overflow"),
        (PLAN, "cut_bytes", None),
        (PLAN, "peak_bytes", 3),
        (TABLE, "rows", [{"variable": "a", "num_bytes": "4", "task": 0}]),
        (TABLE, "num_tasks", 1.5),
        (TABLE, "num_tasks", 10**12),
    ],
)
def test_placement_files_are_typed(stored, field, value):
    assert stored.from_json(stored.to_json()) == stored
    with pytest.raises(ValueError, match=field):
        stored.from_json(json.dumps(json.loads(stored.to_json()) | {field: value}))


def test_a_repeated_setting_is_named(path):
    path.write_text('{"settings": {"xla": true, "xla": false}}')
    with pytest.raises(ValueError, match="two values for 'xla'"):
        settings_file.read(path)
