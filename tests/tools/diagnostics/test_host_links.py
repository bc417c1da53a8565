"""The report finds the traffic and the rate of each host's link in simulated messages, and its advice uses them."""

import pytest

from tests.tools.diagnostics import recorded
from tests.tools.diagnostics.test_fitting_advice import FIT
from tfdist_ext._src.base import events
from tfdist_ext._src.cluster.run_records.analysis import remedies
from tfdist_ext._src.cluster.run_records.analysis.host_links import host_links
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.transport.arrivals import Arrivals
from tfdist_ext._src.collectives.transport.traffic import Traffic
from tfdist_ext._src.synchronous.steps.link_reports import LinkReports
from tfdist_ext._src.tools.diagnostics.report import hosts as hosts_report
from tfdist_ext._src.tools.diagnostics.report import live, run_page
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of

pytestmark = pytest.mark.quick
RATE, MESSAGE_BYTES, STEP_BYTES, STEP_SECONDS = 12.5e6, 50_000, 6_000_000, 1.0
LATENCY_SECONDS = 0.004


class Group:
    def __init__(self, rank, labels):
        self.rank, self.hosts = rank, Hosts.of(labels)
        self.task_names = [f"worker:{other}" for other in range(len(labels))]
        self.arrivals = Arrivals(set(range(len(labels))) - {rank})


def simulated(labels, rates=(), is_ring=False, step_bytes=STEP_BYTES, num_steps=8, carries_steps=True):
    """Returns the records of steps in which each host queues its bytes at once, for its workers and peers in turn."""
    groups = [Group(rank, labels) for rank in range(len(labels))]
    reports, hosts, records = [LinkReports() for _ in groups], groups[0].hosts, []

    def send(source, target, num_bytes, sent_at, arrived_at):
        ahead = [100.0 * hosts.of_rank[rank] for rank in (source, target)]
        groups[target].arrivals.came(
            source, num_bytes, sent_at + ahead[0], arrived_at + ahead[1] + LATENCY_SECONDS
        )

    def listen(name, fields):
        records.append({"kind": name, "at": now, **fields})

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(events, "_listeners", (listen,))
        for step in range(num_steps + 1):
            now = 1000.0 + step * STEP_SECONDS
            for host, members in enumerate(hosts.members):
                others = [r for r, its in enumerate(hosts.of_rank) if its != host]
                others = hosts.members[(host + 1) % hosts.count] if is_ring else others
                pairs = [(source, target) for source in members for target in others]
                for pair in pairs:
                    send(*pair, 0, now, now)
                for index in range(step_bytes // MESSAGE_BYTES if pairs else 0):
                    seconds = (index + 1) * MESSAGE_BYTES / dict(rates).get(host, RATE)
                    send(*pairs[index % len(pairs)], MESSAGE_BYTES, now, now + seconds)
                for target in members[1:]:
                    send(members[0], target, 0, now, now)
                    for _ in range(5):
                        send(members[0], target, 10**7, now, now + 0.001)
            for report, group in zip(reports, groups, strict=True):
                report.add_steps(1, STEP_SECONDS)
                report.emit(group, carries_steps)
    return records


@pytest.fixture
def run_of(monkeypatch):
    """Returns a function that adds records to a run that waits half of the time, on hosts with equal names."""
    monkeypatch.setitem(recorded.STEP, "communication", 0.0235)

    def run_of(records, dense_bytes=STEP_BYTES):
        tasks = sorted({record["task"] for record in records})
        run = recorded.steps(len(tasks), num_steps=50, noise=0.0)
        run.processes = [
            {"task": task, "host": "node", "process": 1, "program": "a", "restarts": 0} for task in tasks
        ]
        for record in [*records, {"kind": "fit_described", **FIT, "dense_bytes": dense_bytes}]:
            run.others.setdefault(record["kind"], []).append(record)
        return run

    return run_of


def advice_of(run):
    (advice,) = summary_of(run)["advice"]
    return advice["text"]


@pytest.mark.parametrize("labels", ["ab", "abcd", "aabb", "abab", "abbb"])
def test_the_workers_of_a_host_and_their_peers_share_one_link(run_of, labels):
    run = run_of(simulated(labels))
    links = host_links(run)
    assert [link.workers for link in links] == [
        tuple(f"worker:{rank}" for rank in ranks) for ranks in Hosts.of(labels).members
    ]
    for link in links:
        assert link.bytes_per_step == STEP_BYTES
        # Half of a burst of 256 KiB is allowed for in each 6 MB.
        assert (link.bytes_per_second, link.busy_share) == pytest.approx((RATE / 1.0218, 0.4905), rel=1e-3)
    summary = summary_of(run)
    assert summary["stragglers"] == [] and not remedies.is_on_one_host(run)
    assert "<td>6.00 MB</td><td>98 Mbit/s</td><td>49%</td>" in run_page.page(summary).replace(
        ' class="number"', ""
    )


def test_a_busy_link_gets_the_remedies_that_apply(run_of):
    records = simulated("aabb")
    text = advice_of(run_of(records))
    assert "network is the limit: node (worker:0 and 1 more) sends 6.00 MB per step at 98 Mbit/s" in text
    assert all(word in text for word in ("49% of a step", "larger batch", "fewer hosts", "transfer_dtype"))
    text = advice_of(run_of(records, dense_bytes=1000))
    assert "faster network" in text and not any(word in text for word in ("larger batch", "transfer_dtype"))


def test_idle_links_are_not_blamed_even_if_one_is_slower(run_of):
    text = advice_of(run_of(simulated("abc", {0: 40 * RATE, 1: 40 * RATE, 2: 4 * RATE})))
    assert "mostly idle, so a faster network would save at most 12%" in text and "transfer_dtype" not in text


@pytest.mark.parametrize(
    ("labels", "rates", "is_ring", "task"),
    [
        ("ab", {0: 4 * RATE}, False, "worker:1"),
        ("aabb", {1: 4 * RATE}, False, "worker:0"),
        # The link of the third host also slows what the second one sends to it.
        ("abcde", dict.fromkeys((0, 3, 4), 4 * RATE), True, "worker:2"),
    ],
)
def test_a_slow_link_is_named(run_of, labels, rates, is_ring, task):
    run = run_of(simulated(labels, rates, is_ring))
    assert [(one["task"], one["phase"]) for one in summary_of(run)["stragglers"]] == [(task, "network")]
    assert f"link of node ({task}" in advice_of(run) and "4.0 times as slow" in advice_of(run)


def test_what_was_not_measured_is_not_guessed(run_of):
    def line(records):
        return hosts_report.lines(summary_of(run_of(records)))[0].partition(": ")[2]

    assert line(simulated("ab", step_bytes=100_000)) == "sent per step 0.10 MB, rate not measured, busy 1%."
    nothing = "sent per step not measured, rate not measured, busy not measured."
    assert line(simulated("ab", carries_steps=False)) == nothing
    assert line([one for one in simulated("abc") if one["task"] != "worker:2"]) == nothing


def test_one_host_has_no_link_whatever_its_names(run_of):
    run = run_of(simulated("aa"))
    run.processes[0]["host"] = "container"
    assert remedies.is_on_one_host(run) and not hosts_report.lines(summary_of(run))
    assert "transfer_dtype" not in advice_of(run)


def test_an_elastic_job_shows_the_workers_with_the_most_steps(run_of):
    links = host_links(run_of(simulated("aab", num_steps=2) + simulated("ab") + simulated("aa", num_steps=2)))
    assert [(link.workers, link.bytes_per_step) for link in links] == [
        (("worker:0",), STEP_BYTES),
        (("worker:1",), STEP_BYTES),
    ]


def test_top_shows_recent_links():
    records = simulated("ab")
    for now, count in ((1010.0, 2), (1100.0, 0)):
        notes = live.screen(live.latest(records, now), now).renderables
        assert sum("rate 98 Mbit/s, busy 49%" in str(note) for note in notes) == count


@pytest.mark.parametrize(
    ("period_bytes", "pause_seconds"), [(10**6, 0.5), (300_000, 0.002), (300_000, -1e-6)]
)
@pytest.mark.parametrize("burst_bytes", [0, 256 << 10])
def test_the_bursts_of_a_shaped_link_do_not_inflate_its_rate(
    run_of, period_bytes, pause_seconds, burst_bytes
):
    seconds = (period_bytes - min(burst_bytes, pause_seconds * RATE)) / RATE
    starts = [index * (seconds + pause_seconds) for index in range(40)]
    records = [one for one in simulated("ab", num_steps=1) if one.get("sources")]
    records[1]["sources"]["worker:0"]["spans"] = [(start, start + seconds, period_bytes) for start in starts]
    # A burst shortens these periods by up to 26%, and the estimate allows for half of that.
    assert host_links(run_of(records))[0].bytes_per_second == pytest.approx(RATE, rel=0.2)


def test_clocks_may_drift_apart():
    traffic = Traffic()
    for second in range(3600):
        drift = 5e-5 * second
        traffic.add(0, second, second + drift)
        traffic.add(10**6, second, second + 0.01 + drift)
    traffic.add(10**6, 4000, 4001)  # The difference between the clocks is no longer known.
    began, ended, _ = traffic.take()[1][-1]
    assert (began, ended - began) == (3599, pytest.approx(0.01))
