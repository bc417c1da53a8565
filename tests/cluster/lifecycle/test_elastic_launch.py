"""The settings that a launcher and its elastic tasks exchange."""

import pytest

from tfdist_ext._src.cluster.lifecycle import elastic_launch

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("text", "expected"), [("", None), ("2:4", (2, 4)), (" 1:1 ", (1, 1))])
def test_the_range_comes_from_the_environment(monkeypatch, text, expected):
    monkeypatch.setenv("TFDIST_EXT_ELASTIC", text)
    assert elastic_launch.requested() == expected


@pytest.mark.parametrize("text", ["4", "0:2", "3:2", "a:b", "1:2:3", "-1:2"])
def test_an_invalid_range_names_the_variable(monkeypatch, text):
    monkeypatch.setenv("TFDIST_EXT_ELASTIC", text)
    with pytest.raises(ValueError, match="TFDIST_EXT_ELASTIC must be MIN:MAX"):
        elastic_launch.requested()


def test_the_launcher_reads_the_announced_mode(monkeypatch, tmp_path):
    monkeypatch.setenv("TFDIST_EXT_ELASTIC_MODE_FILE", str(tmp_path / "mode"))
    assert elastic_launch.announced(tmp_path / "mode") is None
    elastic_launch.announce("restart")
    assert elastic_launch.announced(tmp_path / "mode") == "restart"


def test_a_missing_launcher_does_not_stop_training(monkeypatch, tmp_path):
    monkeypatch.delenv("TFDIST_EXT_ELASTIC_MODE_FILE", raising=False)
    elastic_launch.announce("regroup")
    monkeypatch.setenv("TFDIST_EXT_ELASTIC_MODE_FILE", str(tmp_path / "removed" / "mode"))
    elastic_launch.announce("regroup")
    assert list(tmp_path.iterdir()) == []
