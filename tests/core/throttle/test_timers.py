"""Expiry and cleanup do bounded work and leave nothing behind."""

from raftalloc.core import machine
from raftalloc.core.model.commands import CommandEnvelope, Entry, Tick
from raftalloc.core.model.throttle import HOLD_MS
from raftalloc.core.model.throttle_events import HoldExpired
from raftalloc.core.throttle import timers
from tests.core.support.commands import allocate, node, provider
from tests.core.throttle.harness import MINUTE, Cluster, Holder, caller, rate


def test_a_backlog_of_expired_holds_is_spread_over_entries_and_delays_no_allocation():
    cluster = Cluster(rate(10_000))
    cluster.submit(node("n", cpu=1))
    cluster.submit(allocate(cpu=1, duration_ms=2 * HOLD_MS))
    for _ in range(timers.FIRED_MAX + 50):
        assert cluster.admits()
    cluster.now_ms += MINUTE
    entry = Entry(cluster.now_ms, "r1", (CommandEnvelope(Tick()),) * 3)
    events = machine.apply(cluster.state, entry, cluster.state.index + 1).events
    assert sum(type(each.event) is HoldExpired for each in events) == timers.FIRED_MAX
    assert cluster.state.live_count() == 0
    cluster.restart()
    cluster.advance(0)
    assert len(cluster.events(HoldExpired)) == 50
    assert machine.next_due_ms(cluster.state) == 0


def test_superseded_timers_do_not_accumulate(monkeypatch):
    monkeypatch.setattr("raftalloc.core.state.throttle.STALE_TIMERS_MIN", 10)
    cluster = Cluster(rate(10))
    idle, busy = Holder(cluster), Holder(cluster)
    idle.draw()
    for _ in range(100):
        cluster.advance(1)
        busy.draw()
    assert len(cluster.state.throttle.deadlines._heap) < 20
    cluster.advance(HOLD_MS)
    assert len(cluster.events(HoldExpired)) == 2


def test_a_provider_without_a_limit_is_kept_only_until_its_pause_ends():
    cluster = Cluster()
    cluster.submit(provider("gateway", api_quota__llm=60_000))
    owner = caller(allocation=cluster.submit(allocate(api_quota__llm=60_000)).subject)
    holder = Holder(cluster, owner)
    holder.draw()
    holder.report(retry_after_ms=10 * MINUTE)
    cluster.advance(9 * MINUTE)
    assert cluster.why(who=owner).reason == "PAUSED"
    cluster.advance(3 * MINUTE)
    assert cluster.state.throttle.providers == {}
    cluster.assert_replays()
