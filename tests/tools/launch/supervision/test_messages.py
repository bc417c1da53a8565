"""Which lines of standard error are shown, and which exit explains a failure; without processes."""

import pytest

from tfdist_ext._src.cluster.host import gpu_hardware
from tfdist_ext._src.tools.launch.supervision import native_logs
from tfdist_ext._src.tools.launch.supervision.exit_order import WAIT_SECONDS, Blame, ExitOrder
from tfdist_ext._src.tools.launch.supervision.messages import HOLD_SECONDS, Messages
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.processes
WARNING = ["/lib/a.py:3: UserWarning: first line", "second line", "  warnings.warn(text)"]
LOST = "tfdist_ext.errors.PeerLostError: worker:0 lost worker:1"
CU_INIT = (
    "E0000 00:00:1.5   11 cuda_platform.cc:57] failed call to cuInit: UNKNOWN ERROR (303)\n"
    "=== Source Location Trace: === \nexternal/xla/cuda_status.cc:50\n\n"
)
QUOTED = (
    'Traceback (most recent call last):\n\n  File "a.py", line 2, in gen\n    f()\n\nValueError: bad\n\n\n'
)


def traceback(last, line=1):
    return ["Traceback (most recent call last):", f'  File "a.py", line {line}, in <module>', "    f()", last]


def texts(shown):
    return [line for _, line in shown]


def test_a_warning_is_shown_as_often_as_one_task_prints_it_and_other_lines_always():
    messages = Messages()
    assert texts(messages.add("a", [*WARNING, "mine"], 0)) == [*WARNING, "mine"]
    assert messages.add("b", [*WARNING, "mine"], 0) == [("b", "mine")]
    assert texts(messages.add("b", WARNING, 0)) == WARNING
    assert messages.add("a", WARNING, 0) == []
    messages.forget("a")
    assert messages.add("a", WARNING, 0) == []


def test_messages_that_differ_only_in_times_and_process_ids_are_equal():
    messages = Messages(as_one_process=True)
    messages.add("b", ["2026-01-02 10:00:01,5 pid 77 waited 1.5 s", "loss 0.5", "WARNING:absl:slow"], 0)
    leader = ["2026-01-02 10:00:02,7 pid 78 waited 2.0 s", "loss 0.6", "3/8 - loss: 1WARNING:absl:slow"]
    messages.add_shown("a", leader, 1)
    messages.add("c", ["loss 0.5"], 0)
    assert messages.due(HOLD_SECONDS - 1) == []
    assert messages.due(HOLD_SECONDS) == [("b", "loss 0.5")]


def test_a_traceback_that_the_tasks_survive_is_shown_once_with_each_different_message():
    messages = Messages()
    for name, text in (("a", "KeyError: 1"), ("b", "KeyError: 1"), ("c", "KeyError: 2")):
        assert messages.add(name, traceback(text), 0) == []
    assert texts(messages.due(HOLD_SECONDS)) == [*traceback("KeyError: 1"), "KeyError: 2"]
    assert messages.add("a", ["continuing"], 9) == [("a", "continuing")]
    assert messages.last_words("a", 9) == ["continuing"]
    assert messages.last_words("a", 3600) == []


def test_the_cause_is_the_error_that_is_no_consequence():
    messages = Messages()
    messages.add("victim", traceback(LOST), 0)
    assert messages.cause("victim", 1) == "victim"
    chained = [
        *traceback(LOST),
        "",
        "During handling of the above exception, another exception occurred:",
        "",
    ]
    messages.add("culprit", [*chained, *traceback("ValueError: two"), "lines"], 0)
    assert messages.cause("victim", 1) == "culprit"
    assert messages.last_words("culprit", 0) == ["ValueError: two", "lines"]


def test_a_slow_exit_neither_shows_the_victims_error_nor_hides_the_cause():
    messages = Messages()
    messages.add("culprit", traceback("ValueError: two"), 0)
    messages.add("victim", traceback(LOST, line=2), 0)
    assert texts(messages.due(2 * HOLD_SECONDS)) == traceback("ValueError: two")
    assert messages.cause("victim", 1) == "culprit"
    assert texts(messages.due(3600)) == traceback(LOST, line=2)
    messages.add("late victim", traceback(LOST), 3600)
    assert messages.cause("late victim", 1) == "late victim"


def test_stopping_tasks_share_five_lines():
    messages = Messages()
    messages.stop()
    assert sum(len(messages.add(str(task), ["goodbye"], 0)) for task in range(100)) == 5


def test_the_exit_of_a_victim_waits_for_the_cause_but_not_forever():
    first, second = Task("worker", 0), Task("worker", 1)
    order = ExitOrder()
    order.add(first, 1, Blame.VICTIM, 0)
    assert order.take(1, num_running=3, is_training=True) is None
    order.add(second, 3, Blame.CAUSE, 1)
    assert order.take(1, num_running=3, is_training=True) == (second, 3)
    assert order.take(1, num_running=2, is_training=True) is None
    assert order.take(WAIT_SECONDS, num_running=2, is_training=True) == (first, 1)


@pytest.mark.parametrize(
    "record",
    [
        CU_INIT,
        f"W0000 00:00:1.5   11 op_kernel.cc:19] UNKNOWN: ValueError: bad\n{QUOTED}\t [[{{{{node PyFunc}}}}]]\n",
        f"W0000 00:00:1.5   11 local_rendezvous.cc:4] bad\nmore\n{QUOTED}=== Source Location Trace: ===\na.cc:1\n\n",
        "2025-12-26 07:43:20.1: W tensorflow/core/framework/op_kernel.cc:18] OP_REQUIRES failed\n",
    ],
)
def test_native_noise_is_removed_and_its_surroundings_stay(record):
    after = "\n".join([*traceback("ValueError: bad"), "F0000 00:00:1.5   11 op_kernel.cc:1] Check failed\n"])
    pattern = native_logs.noise_pattern({"CUDA_VISIBLE_DEVICES": ""})
    assert pattern.sub(b"", f"3/8{record}{after}".encode()).decode() == f"3/8{after}"


def test_cuda_errors_stay_on_a_host_with_a_gpu_and_everything_at_log_level_zero(monkeypatch):
    monkeypatch.setattr(gpu_hardware, "expects_gpu", lambda variables: True)
    assert native_logs.noise_pattern({}).sub(b"", CU_INIT.encode()) == CU_INIT.encode()
    assert native_logs.noise_pattern({"TF_CPP_MIN_LOG_LEVEL": "0"}) is None


def test_a_gpu_without_a_driver_is_expected_to_work(tmp_path):
    vendor = tmp_path / "sys/bus/pci/devices/0000:00:04.0/vendor"
    vendor.parent.mkdir(parents=True)
    vendor.write_text("0x8086\n")
    assert not gpu_hardware.expects_gpu({}, tmp_path)
    vendor.write_text("0x10de\n")
    assert gpu_hardware.expects_gpu({}, tmp_path)
    assert not gpu_hardware.expects_gpu({"CUDA_VISIBLE_DEVICES": "-1"}, tmp_path)
