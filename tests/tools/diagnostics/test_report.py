"""The report of a run says what is known of it: as data, as a page, as a trace and beside another run."""

import html.parser
import json
import math
import re

import pytest

from tests.tools.diagnostics import recorded
from tests.tools.diagnostics.trace_processor import NODE, TraceProcessor
from tfdist_ext._src.cluster.run_records.analysis import clocks, costs
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.scaling import OneDevice, scaling_of
from tfdist_ext._src.cluster.run_records.analysis.split import split_of
from tfdist_ext._src.cluster.run_records.analysis.trace import trace
from tfdist_ext._src.cluster.run_records.recording.windows import Windows
from tfdist_ext._src.tools.diagnostics.report import comparison, live, run_page
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of

pytestmark = pytest.mark.quick
RUNS = {
    "synchronous": lambda: recorded.steps(slow=1, factor=3.0),
    "parameter servers": lambda: recorded.pushes(slow=1, factor=3.0),
    "one step": lambda: recorded.steps(num_workers=1, num_steps=1),
    "none": lambda: Run.of([]),
}


def test_the_split_is_the_mean_of_what_was_measured():
    split = split_of("steps", recorded.steps(noise=0.0).windows)
    for one in split.tasks.values():
        assert one.count == 1000 and one.seconds == pytest.approx(recorded.STEP)
        assert one.between_seconds == pytest.approx(0.0, abs=1e-9)
    assert "worker:2" in str(split) and "20.00" in str(split)


class Checked(html.parser.HTMLParser):
    """Finds elements that are not closed, and what a page would fetch from elsewhere."""

    EMPTY = {"meta", "rect", "path", "polygon", "br"}

    def __init__(self):
        super().__init__()
        self.open, self.text = [], ""

    def handle_starttag(self, tag, attributes):
        assert not {"src", "href", "onclick"} & {name for name, _ in attributes} and tag != "script"
        if tag != "meta":
            self.open.append(tag)

    def handle_endtag(self, tag):
        assert self.open.pop() == tag

    def handle_data(self, data):
        self.text += data


@pytest.mark.parametrize("name", RUNS)
def test_the_page_is_whole_and_needs_nothing_from_elsewhere(name):
    summary = summary_of(RUNS[name]())
    assert json.loads(json.dumps(summary)) is not None
    page = Checked()
    page.feed(run_page.page(summary))
    assert page.open == []
    if "slow" in name or name in ("synchronous", "parameter servers"):
        assert "worker:1 computed 3.0 times as long as the others" in page.text


@pytest.mark.skipif(NODE is None, reason="no Node.js is installed, in which Perfetto's trace processor runs")
@pytest.mark.parametrize("name", ["synchronous", "parameter servers"])
def test_perfetto_reads_the_trace_without_an_error(name):
    run = RUNS[name]()
    events = trace(run)["traceEvents"]
    with TraceProcessor(json.dumps(trace(run)).encode()) as perfetto:
        assert perfetto.query("SELECT name FROM stats WHERE severity = 'error' AND value > 0") == []
        lanes = perfetto.query(
            "SELECT thread.name FROM slice JOIN thread_track ON track_id = thread_track.id "
            "JOIN thread USING (utid) GROUP BY utid ORDER BY 1"
        )
        assert [lane for (lane,) in lanes] == sorted(run.windows)
        slices = [event for event in events if event["ph"] == "X"]
        assert perfetto.query("SELECT COUNT(*) FROM slice") == [(len(slices),)]
        # Microseconds in the file, nanoseconds there.
        longest = max(event["dur"] for event in slices)
        assert perfetto.query("SELECT MAX(dur) FROM slice") == [(pytest.approx(1e3 * longest, abs=1),)]


def test_perfetto_refuses_slices_that_overlap():
    """So that the test before this one can fail."""
    slices = [{"ph": "X", "name": "a", "pid": 1, "tid": 1, "ts": ts, "dur": 10} for ts in (0, 5)]
    with TraceProcessor(json.dumps({"traceEvents": slices}).encode()) as perfetto:
        assert perfetto.query("SELECT name FROM stats WHERE severity = 'error' AND value > 0") == [
            ("slice_drop_overlapping_complete_event",)
        ]


def test_clocks_of_hosts_are_put_beside_each_other():
    late = 7.25
    run = recorded.steps(num_workers=2, noise=0.0)
    records = [
        {**record, "began": record["began"] + late, "ended": record["ended"] + late}
        if task == "worker:1"
        else record
        for task, some in run.windows.items()
        for record in some
    ]
    links = [
        {
            "kind": "link_timed",
            "at": 0.0,
            "task": "worker:1",
            "source": "worker:0",
            "least_seconds": late + 0.002,
        },
        {
            "kind": "link_timed",
            "at": 0.0,
            "task": "worker:0",
            "source": "worker:1",
            "least_seconds": 0.004 - late,
        },
    ]
    aligned = Run.of([*records, *links])
    offset = aligned.clocks["worker:1"]
    assert abs(offset.seconds - late) <= offset.error == pytest.approx(0.003)
    first, second = (some[0]["began"] for some in aligned.windows.values())
    assert abs(first - second) <= offset.error


def test_a_clock_is_found_through_others_and_its_error_adds_up():
    def way(source, task, seconds):
        return {"source": source, "task": task, "least_seconds": seconds}

    found = clocks.offsets([way("a", "b", 1.1), way("b", "a", -0.9), way("b", "c", 2.1), way("c", "b", -1.9)])
    assert found["c"].seconds == pytest.approx(3.0) and found["c"].error == pytest.approx(0.2)
    assert clocks.offsets([]) == {}


def test_scaling_is_told_beside_one_device():
    alone = recorded.steps(num_workers=1, noise=0.0)
    # Three workers, each step as long as that of one device, on three times the rows.
    many = recorded.steps(num_workers=3, noise=0.0)
    for records in many.windows.values():
        for record in records:
            record["rows"] *= 3
    found = scaling_of(many, OneDevice.of(alone))
    assert found.speed_up == pytest.approx(3.0) and found.efficiency == pytest.approx(1.0) and found.is_weak
    # Karp and Flatt: (1/S - 1/P) / (1 - 1/P) is 0 where nothing is serial.
    assert found.serial_fraction == pytest.approx(0.0, abs=1e-9)
    assert found.predicted_efficiency == pytest.approx(0.023 / 0.0275)
    assert scaling_of(Run.of([]), OneDevice.of(alone)) is None
    assert scaling_of(many, OneDevice.of(Run.of([]))) is None


def test_the_cost_is_tasks_times_time_times_price(tmp_path):
    run = recorded.pushes(num_workers=3, seconds_long=36.0, noise=0.0)
    (tmp_path / "prices.json").write_text('{"worker": 0.5, "ps": 1}')
    cost = costs.cost_of(run, costs.read_prices(tmp_path / "prices.json"))
    # 36 s are a hundredth of an hour: (3 * 0.5 + 1 * 1) / 100.
    assert cost.total == pytest.approx(0.025, rel=0.01) and cost.per_epoch is None
    assert cost.per_million_rows == pytest.approx(1e6 * cost.total / run.rows)
    with pytest.raises(ValueError, match="no price for ps"):
        costs.cost_of(run, {"worker": 1.0})
    (tmp_path / "prices.json").write_text("[1]")
    with pytest.raises(ValueError, match="is not a valid price table"):
        costs.read_prices(tmp_path / "prices.json")


def fit_records(called, losses, step_seconds=1.0, startup=3.0, initial_epoch=0):
    """Returns the records of a `fit` call with one step of 8 examples per epoch."""
    records = []
    for index, loss in enumerate(losses):
        began, epoch = called + startup + index * step_seconds, initial_epoch + index
        ended = began + step_seconds
        fields = {
            "task": "worker:0", "first": epoch + 1, "began": [began], "ended": [ended], "rows": [8],
            "seconds": {"compute": [step_seconds]}, "hidden_seconds": [0.0],
            "startup_seconds": [0.0 if index else startup],
        }  # fmt: skip
        records += Windows().heard("steps_timed", fields)
        records.append(
            {"kind": "epoch_ended", "by": "worker:0", "at": ended, "epoch": epoch, "logs": {"loss": loss}}
        )
    return records


def test_fit_calls_and_their_startup_are_kept_apart():
    first, second = fit_records(0.0, [2.0, 1.0]), fit_records(6.0, [3.0, 2.0, 1.0], step_seconds=2.0)
    run = Run.of([recorded.made("MirroredStrategy", worker=1), *first, *second])
    summary = summary_of(run, prices={"worker": 3600.0})
    assert [(one["fit"], one["epoch"]) for one in summary["epochs"]] == [
        (0, 0),
        (0, 1),
        (1, 0),
        (1, 1),
        (1, 2),
    ]
    assert [(fit["updates"], fit["rows_per_second"]) for fit in summary["fits"]] == [(2, 8.0), (3, 4.0)]
    assert run_page.headline(summary).endswith(
        "5 updates and 40 examples in 8.00 s of training (5 examples/s). Start-up took another 6.00 s."
    )
    assert summary["cost"]["per_epoch"] == pytest.approx(12 / 5)
    slices = [(one["ts"], one["dur"]) for one in trace(run)["traceEvents"] if one["name"] == "start-up"]
    assert slices == [(0, 3e6), (6e6, 3e6)]
    page = run_page.page(summary)
    assert page.count('aria-label="loss by epoch"') == 2
    assert ">step time (ms)<" in page and ">time since the first step (s)<" in page


def test_a_fit_call_that_continues_the_epochs_extends_the_previous_one():
    run = Run.of([*fit_records(0.0, [2.0]), *fit_records(4.0, [1.0], initial_epoch=1)])
    (fit,) = summary_of(run)["fits"]
    assert (fit["updates"], fit["training_seconds"], fit["startup_seconds"]) == (2, 2.0, 6.0)


@pytest.mark.parametrize("losses", [[0.0], [-2.0, -2.0], [math.nan], [1.0, math.inf, 1e38]])
def test_the_loss_curve_accepts_any_loss(losses):
    source = run_page.page(summary_of(Run.of(fit_records(0.0, losses))))
    page = Checked()
    page.feed(source)
    assert page.open == [] and not re.search(r' d="[^"]*(nan|inf)', source)


def test_two_runs_stand_side_by_side():
    fast, slow = (summary_of(recorded.steps(noise=0.0, slow=0, factor=factor)) for factor in (1.0, 2.0))
    lines = {
        line[:24].strip(): line.split()[-1]
        for line in comparison.as_text(["a", "b"], [fast, slow]).splitlines()
    }
    assert lines["workers"] == "1.00"
    # One of three workers computes 40 ms in place of 20.
    assert lines["compute (ms)"] == "1.33"


@pytest.mark.parametrize("name", ["synchronous", "parameter servers"])
def test_the_live_page_says_who_is_slow_and_who_is_silent(name):
    from rich.console import Console

    run = RUNS[name]()
    records = [record for some in run.windows.values() for record in some]
    records.append({"kind": "worker_lost", "at": run.ended, "task": "worker:2", "reason": "killed"})

    def shown(now):
        console = Console(width=160, force_terminal=False)
        with console.capture() as capture:
            console.print(live.screen(live.latest(records, now), now))
        return capture.get()

    page = shown(run.ended)
    assert "slow in compute, 3.0 times" in page and "training" in page and "lost" in page
    assert "silent for 60 s" in shown(run.ended + 60.0)
