"""Ordinary forms of TF_CONFIG and price files are accepted, and invalid ones get one line with the cause."""

import dataclasses
import json

import pytest

from tests.unit.diagnostics import recorded
from tfdist_ext.cluster import from_tf_config, json_input, tf_config
from tfdist_ext.errors import ClusterSpecError
from tfdist_ext.launch import doctor, report
from tfdist_ext.run_records.analysis import costs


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
        (b'{"a": 1,\n}', "trailing comma"),
        (b'{"a": 1\n// hourly\n}', "line 2"),
        (b"# hourly\n{}", "comments"),
        (b'{"a": 0,5}', "decimal point"),
        ("{\u201ca\u201d: 1}".encode(), "straight double quotes"),
        (b'{"a": 1, "a": 2}', "twice"),
        pytest.param(b"[" * 2000 + b"]" * 2000, "limit of 64 levels", id="deep"),
        pytest.param(b"1" * 5000, "too many digits", id="digits"),
    ],
)
def test_invalid_json(path, diagnose, data, cause):
    path.write_bytes(data)
    assert cause in problem_of(diagnose) and cause in price_error(path)


def test_a_large_file_is_rejected(path, diagnose):
    path.write_bytes(b"{}".ljust(json_input.MAX_BYTES + 1))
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
