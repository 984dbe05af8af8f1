"""Copies that are changed and read in columns, against visiting them all."""

from random import Random  # noqa: TID251 - seeded
from unittest import mock

import pytest

from raftalloc.core.codec.entries import encode_state
from raftalloc.core.codec.snapshot_writer import SnapshotWriter
from raftalloc.core.evolve import throttle as evolve_throttle
from raftalloc.core.model.records import DONE
from raftalloc.core.model.throttling.throttle import SLOTS
from raftalloc.core.throttle import buckets
from raftalloc.service.fsm.snapshotter import Pacing, Snapshotter
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate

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


def random_change(harness, rng, *, repeats):
    periods = rng.choice([[MINUTE, HOUR], range(DAY, DAY + 99)])
    keys = {(rng.choice(["requests", "tokens"]), rng.choice(periods)) for _ in range(3)}
    amounts = rng.choice([[50, 200], [60, 10**12]])
    rates = [rate(rng.choice(amounts), period, dimension=name) for name, period in sorted(keys)]
    settings = {}
    if rng.random() < 0.3:
        settings = {"fallback_percent": rng.choice([7, 20]), "fallback_clients": 2}
    elif rng.random() < 0.3:
        rates.insert(0, rate(rng.randint(1, 3), dimension=SLOTS))
    for _ in range(repeats):
        assert harness.set(*rates, scope=EACH, **settings).status == DONE
        harness.advance(rng.choice([0, SECOND, 20 * SECOND]))


def change_every_copy(state, provider, scope, spec):
    for each in list(provider.copies[scope]):
        limit = buckets.current_limit(state, provider, each, state.now_ms)
        provider.put_limit(buckets.reconfigure(provider, limit, spec))


@pytest.mark.parametrize("seed", range(6))
def test_changes_in_columns_equal_changing_every_copy(seed, monkeypatch):
    def run():
        harness, rng = ThrottleHarness(), Random(seed)
        holders = [Holder(harness) for _ in range(3)]
        snapshots = []
        for _ in range(150):
            choice = rng.random()
            if choice < 0.3:
                random_change(harness, rng, repeats=rng.choice([1, 1, 3]))
                snapshots.append(encode_state(harness.state))
            elif choice < 0.4:
                draw = rng.choice(holders).command(want=cost(2, tokens=9), fallback=True)
                harness.submit(draw)
            else:
                random_step(harness, rng)
        return harness.history, snapshots

    in_columns = run()
    monkeypatch.setattr(evolve_throttle, "reconfigure_copies", change_every_copy)
    assert in_columns == run()


@pytest.mark.parametrize(
    "other", [rate(10, HOUR), rate(20, HOUR), rate(5, MINUTE), rate(9, HOUR, dimension="tokens")]
)
def test_cost_of_a_snapshot_does_not_grow_with_the_changes(other):
    def count_refills(rounds):
        harness = crowd(30)
        for limit in [other, rate(10, HOUR)] * rounds:
            harness.set(limit, scope=EACH)
        with mock.patch.object(buckets, "_carry_over", wraps=buckets._carry_over) as refill:
            encode_state(harness.state)
        return refill.call_count

    assert count_refills(20) == count_refills(1)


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
    harness.acquire(who=caller("agent3"))
    harness.set(rate(5, MINUTE), scope=EACH)
    list(writer)
    assert b"".join(writer.chunks) == expected
