"""Expiry and cleanup do bounded work and leave nothing behind."""

from raftalloc.core import machine
from raftalloc.core.model.commands import CommandEnvelope, Entry, Tick
from raftalloc.core.model.throttling.throttle import HOLD_MS
from raftalloc.core.model.throttling.throttle_events import HoldExpired
from raftalloc.core.throttle import timers
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import MINUTE
from tests.core.throttle.harness import Holder, ThrottleHarness, caller, rate


def test_a_backlog_of_expired_holds_is_spread_over_entries_and_delays_no_allocation():
    harness = ThrottleHarness(rate(10_000))
    harness.submit(node("n", cpu=1))
    harness.submit(allocate(cpu=1, duration_ms=2 * HOLD_MS))
    for _ in range(timers.FIRED_MAX + 50):
        assert harness.admits()
    harness.now_ms += MINUTE
    entry = Entry(harness.now_ms, "r1", (CommandEnvelope(Tick()),) * 3)
    events = machine.apply(harness.state, entry, harness.state.index + 1).events
    assert sum(type(each.event) is HoldExpired for each in events) == timers.FIRED_MAX
    assert harness.state.live_count() == 0
    harness.restart()
    harness.advance(0)
    assert len(harness.events(HoldExpired)) == 50
    assert machine.next_due_ms(harness.state) == 0


def test_superseded_timers_do_not_accumulate(monkeypatch):
    monkeypatch.setattr("raftalloc.core.state.throttle.limits.STALE_TIMERS_MIN", 10)
    harness = ThrottleHarness(rate(10))
    idle, busy = Holder(harness), Holder(harness)
    idle.request_tokens()
    for _ in range(100):
        harness.advance(1)
        busy.request_tokens()
    assert len(harness.state.throttle.deadlines._heap) < 20
    harness.advance(HOLD_MS)
    assert len(harness.events(HoldExpired)) == 2


def test_a_provider_without_a_limit_is_kept_only_until_its_pause_ends():
    harness = ThrottleHarness()
    harness.submit(provider("gateway", api_quota__llm=60_000))
    owner = caller(allocation=harness.submit(allocate(api_quota__llm=60_000)).subject)
    holder = Holder(harness, owner)
    holder.request_tokens()
    holder.report(retry_after_ms=10 * MINUTE)
    harness.advance(9 * MINUTE)
    assert harness.exhaust(owner) == 1  # The probe.
    assert harness.why(who=owner).reason == "PAUSED"
    harness.advance(3 * MINUTE)
    assert harness.state.throttle.providers == {}
    harness.assert_replays()
