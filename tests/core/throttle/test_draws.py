"""Buckets, holds, retries and changes of configuration."""

import pytest

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model import throttle
from raftalloc.core.model.commands import DeleteQuota
from raftalloc.core.model.records import DONE
from raftalloc.core.model.rejections import describe
from raftalloc.core.model.throttle import HOLD_MS, Feedback, SettlePermit, Throttled
from raftalloc.core.model.throttle_events import CallsReported
from tests.core.support.commands import code_of, quota
from tests.core.throttle.harness import (
    DAY,
    MINUTE,
    NAME,
    SECOND,
    Cluster,
    Holder,
    caller,
    cost,
    rate,
)

TOKENS = rate(1_000, MINUTE, dimension="tokens")


def test_refill():
    cluster = Cluster(rate(10, burst=100))
    assert cluster.exhaust() == 100
    assert cluster.why() == Throttled("RATE", 100, "", "requests")
    cluster.advance(5 * SECOND)
    assert cluster.exhaust() == 50


def test_frequent_draws_lose_no_fraction_of_a_token():
    cluster = Cluster(rate(7, MINUTE))
    cluster.exhaust()
    holder = Holder(cluster)
    for _ in range(200):
        cluster.advance(300)
        holder.draw()
    assert cluster.free() == [7]


def test_dimensions_are_taken_together_or_not_at_all():
    cluster = Cluster(rate(60, MINUTE), TOKENS)
    assert sum(cluster.admits(tokens=300) for _ in range(5)) == 3
    assert cluster.free() == [57, 100]
    assert cluster.admits(tokens=100)
    rejection = cluster.acquire(tokens=1_001).rejection
    assert describe(rejection) == "a cost of 1001 tokens on llm exceeds the burst of 1000"


def test_every_period_applies():
    cluster = Cluster(rate(10), rate(15, DAY))
    assert cluster.exhaust() == 10
    cluster.advance(SECOND)
    assert cluster.exhaust() == 5


def test_agent_subtree_and_provider_limits_nest():
    cluster = Cluster(rate(10))
    cluster.submit(quota("org"))
    cluster.submit(quota("team", "org"))
    cluster.set(rate(5), scope="quota:org")
    cluster.set(rate(2), scope="agent:a")
    callers = [caller("a", "team"), caller("b", "team"), caller("c")]
    assert [cluster.exhaust(who) for who in callers] == [2, 3, 5]
    assert [cluster.why(who=who).scope for who in callers] == ["agent:a", "quota:org", ""]


@pytest.mark.parametrize(
    ("used", "free", "wait_ms"),
    [(200, 800, None), (1_300, -300, 24_000), (1 << 62, -1_000, 66_000)],
)
def test_settling_charges_the_actual_use_once(used, free, wait_ms):
    cluster = Cluster(TOKENS)
    holder = Holder(cluster)
    holder.draw(need=cost(tokens=1_000))
    for _ in range(12):
        cluster.advance(5 * SECOND)
        holder.draw(keep=cost(tokens=1_000))
    assert cluster.free() == [0]
    settle = holder.command(used=cost(tokens=used))
    for command in (settle, settle, holder.command()):
        cluster.submit(command)
        assert cluster.free() == [free]
    assert getattr(cluster.why(100), "retry_after_ms", None) == wait_ms


def test_a_dead_clients_hold_is_charged_and_never_refunded():
    cluster = Cluster(rate(10, burst=100))
    holder = Holder(cluster)
    holder.draw(need=cost(40))
    cluster.restart()
    cluster.advance(HOLD_MS)
    record = holder.draw(used=cost(5), keep=cost(35))
    assert (record.fresh, record.held, cluster.free()) == (True, (), [60])
    cluster.advance(4 * SECOND)
    assert cluster.free() == [100]


def test_retries_and_stale_draws_change_nothing():
    cluster = Cluster(rate(100))
    holder = Holder(cluster)
    first = holder.command(need=cost(10), feedback=Feedback(failures=1))
    cluster.submit(first)
    cluster.submit(first)
    assert holder.draw(keep=cost(99)).held == cost(10)
    assert code_of(cluster.submit(first)) == "STALE_DRAW"
    assert (cluster.free(), len(cluster.events(CallsReported))) == ([90], 1)


def test_a_rejected_draw_still_settles():
    cluster = Cluster(rate(100))
    holder = Holder(cluster)
    holder.draw(need=cost(10))
    command = holder.command(used=cost(4), need=cost(101))
    assert [code_of(cluster.submit(command)) for _ in range(2)] == ["COST_EXCEEDS_BURST"] * 2
    assert cluster.free() == [96]


def test_holds_belong_to_their_principal():
    cluster = Cluster(TOKENS)
    holder = Holder(cluster)
    holder.draw(need=cost(tokens=100))
    cluster.acquire(tokens=100, permit="p", hold_ms=MINUTE)
    for command in (holder.command(), SettlePermit(NAME, "p", measured=True)):
        assert code_of(cluster.submit(command, "other")) == "WRONG_OWNER"
    assert cluster.free() == [800]


@pytest.mark.parametrize(
    ("hold_ms", "used", "free"),
    [(MINUTE, 50, 950), (MINUTE, None, 700), (0, 50, 700), (0, 400, 600)],
)
def test_a_permit_is_granted_and_settled_once(hold_ms, used, free):
    cluster = Cluster(rate(10), TOKENS)
    assert all(cluster.admits(tokens=300, permit="p", hold_ms=hold_ms) for _ in range(2))
    assert code_of(cluster.acquire(tokens=301, permit="p")) == "KEY_REUSED"
    settle = SettlePermit(NAME, "p", used is not None, cost(tokens=used))
    assert [cluster.submit(settle).count for _ in range(2)] == [1, 0]
    assert cluster.free() == [9, free]


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("detour", [None, rate(1_000, DAY), rate(1, DAY), rate(10, MINUTE), TOKENS])
def test_reconfiguring_mints_nothing(detour, held):
    cluster = Cluster(rate(10, DAY))
    holder = Holder(cluster)
    holder.draw(need=cost(10))
    if not held:
        holder.draw(used=cost(10))
    assert (cluster.set(detour) if detour else cluster.delete()).status == DONE
    if detour and detour.dimension == "requests":
        assert cluster.exhaust() == 0
    cluster.advance(5 * MINUTE)
    cluster.restart()
    cluster.set(rate(10, DAY))
    assert cluster.exhaust() == (3 if detour == rate(1_000, DAY) else 0)


def test_a_deleted_limit_fails_its_waiters_and_leaves_no_state():
    cluster = Cluster(rate(1))
    cluster.exhaust()
    holder = Holder(cluster)
    holder.draw(need=cost(1), wait=True)
    cluster.delete()
    assert code_of(cluster.submit(holder.command(need=cost(1)))) == "UNKNOWN_RATE_LIMIT"
    cluster.advance(MINUTE)
    assert b"rate_limits" not in entries.encode_state(cluster.state)
    assert machine.next_due_ms(cluster.state) == 0


def test_limits_and_holders_are_bounded(monkeypatch):
    monkeypatch.setattr(throttle, "HOLDERS_MAX", 3)
    monkeypatch.setattr("raftalloc.core.throttle.limits.LIMITS_MAX", 1)
    cluster = Cluster(rate(2))
    assert sum(cluster.admits() for _ in range(10)) == 2
    Holder(cluster).draw()
    assert code_of(cluster.acquire()) == "THROTTLE_FULL"
    assert code_of(cluster.set(rate(1), scope="agent:a")) == "THROTTLE_FULL"
    assert cluster.set(rate(3)).status == DONE


def test_a_limit_outlives_its_quota():
    cluster = Cluster(rate(100))
    cluster.submit(quota("team"))
    cluster.set(rate(5), scope="quota:team")
    assert cluster.submit(DeleteQuota("team")).status == DONE
    assert cluster.exhaust(caller(team="team")) == 5
    assert cluster.set(rate(6), scope="quota:team").status == DONE
