"""The text that an uncaught exception prints."""

import sys

import keras
import pytest
import tensorflow as tf

from tfdist_ext import errors
from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.step.loop.loop import Loop

pytestmark = pytest.mark.quick


@pytest.fixture
def printed(monkeypatch, capsys):
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    compat.shorten_tracebacks()

    def printed(function):
        with pytest.raises(Exception) as caught:  # noqa: PT011
            function()
        sys.excepthook(caught.type, caught.value, caught.tb)
        return capsys.readouterr().err

    return printed


def through_package(function):
    return lambda: Loop("fit", None).run(function)


def test_the_users_frames_stay_and_the_packages_go_unless_filtering_is_off(printed):
    text = printed(through_package(lambda: {}["key"]))
    assert (
        text.count("test_tracebacks.py") == 3 and "loop.py" not in text and text.endswith("KeyError: 'key'\n")
    )
    keras.config.disable_traceback_filtering()
    try:
        assert "loop.py" in printed(through_package(lambda: {}["key"]))
    finally:
        keras.config.enable_traceback_filtering()


def test_an_accident_in_the_package_shows_where_it_happened(printed):
    accident = printed(lambda: elastic_launch.parse_range(None, "x"))
    assert "elastic_launch.py" in accident and "disable_traceback_filtering" in accident
    deliberate = printed(lambda: elastic_launch.parse_range("0", "x"))
    assert "elastic_launch.py" not in deliberate


def test_an_error_that_crossed_a_graph_is_printed_once(printed):
    wrapped = tf.errors.UnknownError(None, None, "PeerLostError: lost")

    def translate():
        raise errors.PeerLostError("lost") from wrapped

    assert printed(translate).count("PeerLostError: lost") == 1


def test_the_error_of_a_graph_ends_with_its_cause(printed):
    @tf.function
    def check(x):
        tf.debugging.Assert(x < 0, ["the cause"])

    text = printed(through_package(lambda: check(tf.constant(1))))
    assert text.endswith("assertion failed: [the cause]\n") and "in check" in text and "loop.py" not in text


def test_the_programs_own_hook_is_kept(monkeypatch):
    monkeypatch.setattr(sys, "excepthook", own := lambda *arguments: None)
    compat.shorten_tracebacks()
    assert sys.excepthook is own
