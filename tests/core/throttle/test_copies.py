"""Copies that are changed lazily and read through an index, against visiting them all."""

from random import Random  # noqa: TID251 - seeded
from unittest import mock

import pytest

from raftalloc.core.codec.entries import encode_state
from raftalloc.core.codec.snapshot_writer import SnapshotWriter
from raftalloc.core.model.commands import Tick
from raftalloc.core.throttle import buckets, copies
from raftalloc.service.fsm.snapshotter import Pacing, Snapshotter
from tests.core.support.harness import HOUR, MINUTE, SECOND
from tests.core.throttle.harness import NAME, ThrottleHarness, caller, rate

EACH = "each_agent:root"


def crowd(agents):
    harness = ThrottleHarness(rate(10, HOUR), scope=EACH)
    for number in range(agents):
        harness.acquire(who=caller(f"agent{number}"))
    return harness


def random_step(harness, rng):
    choice = rng.random()
    if choice < 0.15:
        limit = rate(rng.choice([50, 200]), rng.choice([MINUTE, HOUR]), dimension="tokens")
        harness.set(limit, scope=EACH)
    elif choice < 0.18:
        harness.delete(EACH)
    elif choice < 0.35:
        harness.advance(rng.choice([SECOND, 15 * SECOND, 2 * MINUTE]))
    else:
        who = caller(f"agent{rng.randrange(20)}")
        harness.acquire(tokens=rng.randint(1, 50), who=who, hold_ms=rng.choice([0, MINUTE]))


@pytest.mark.parametrize("seed", range(4))
def test_lazy_changes_give_the_same_events_and_snapshot(seed, monkeypatch):
    def run(replays):
        monkeypatch.setattr(copies, "REPLAYS_PER_ENTRY", replays)
        harness, rng = ThrottleHarness(), Random(seed)
        for _ in range(200):
            random_step(harness, rng)
        return harness.history, encode_state(harness.state)

    assert run(0) == run(10**9)


@pytest.mark.parametrize("seed", range(4))
def test_listing_shows_the_least_that_any_agent_has_left(seed):
    harness, rng = ThrottleHarness(), Random(seed)
    for _ in range(200):
        random_step(harness, rng)
        provider = harness.state.throttle.provider(NAME)
        if provider.spec(EACH).rates:
            limits = (
                buckets.current_limit(harness.state, provider, scope, harness.now_ms)
                for scope in provider.limits
            )
            least = min(each.buckets[0].tokens - each.held_in(each.buckets[0]) for each in limits)
            assert harness.free(EACH) == [least]


def test_listing_finds_the_busiest_of_many_agents_after_changes():
    harness = crowd(100)
    harness.acquire(6, who=caller("agent7"))
    for amount in (20, 5, 30):
        harness.set(rate(amount, HOUR), scope=EACH)
        assert harness.free(EACH) == [3]
    harness.acquire(4, who=caller("agent8"))
    assert harness.free(EACH) == [1]


def test_reading_and_changing_cost_the_same_for_any_number_of_agents():
    def count_refills(harness):
        with mock.patch.object(buckets, "_carry_over", wraps=buckets._carry_over) as refill:
            harness.set(rate(20, HOUR), scope=EACH)
            harness.free(EACH)
            harness.delete(EACH)
        return refill.call_count

    assert count_refills(crowd(100)) == count_refills(crowd(300))


@pytest.mark.parametrize(("agents", "is_inline"), [(1, True), (30, False)])
def test_snapshot_of_many_agents_is_left_to_the_background(agents, is_inline):
    harness = crowd(agents)
    harness.advance(MINUTE)
    pace = Pacing(inline_rows_max=50)
    snapshotter = Snapshotter(mock.Mock(), on_error=mock.Mock(), pace=pace, gate=mock.Mock())
    on_serialized = mock.Mock()
    snapshotter.serialize(harness.state, on_serialized)
    assert on_serialized.called == is_inline


def test_snapshot_is_unaffected_while_later_entries_update_the_copies():
    harness = crowd(30)
    harness.set(rate(20, HOUR), scope=EACH)
    expected = encode_state(harness.state)
    writer = SnapshotWriter(harness.state)
    for _ in range(5):
        harness.submit(Tick())
    assert not harness.state.throttle.changed_limits
    list(writer)
    assert b"".join(writer.chunks) == expected
