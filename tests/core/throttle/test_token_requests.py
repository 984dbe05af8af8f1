"""Buckets, holds, retries and changes of configuration."""

import pytest

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import DeleteQuota, Origin
from raftalloc.core.model.records import DONE
from raftalloc.core.model.rejections import describe
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import HOLD_MS, Feedback, SettlePermit, Throttled
from raftalloc.core.model.throttling.throttle_events import CallsReported
from tests.core.support.commands import code_of, quota
from tests.core.support.harness import DAY, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate

TOKENS = rate(1_000, MINUTE, dimension="tokens")


def test_refill():
    harness = ThrottleHarness(rate(10, burst=100))
    assert harness.exhaust() == 100
    assert harness.why() == Throttled("RATE", 100, "", "requests")
    harness.advance(5 * SECOND)
    assert harness.exhaust() == 50


def test_frequent_token_requests_lose_no_fraction_of_a_token():
    harness = ThrottleHarness(rate(7, MINUTE))
    harness.exhaust()
    holder = Holder(harness)
    for _ in range(200):
        harness.advance(300)
        holder.request_tokens()
    assert harness.free() == [7]


def test_dimensions_are_taken_together_or_not_at_all():
    harness = ThrottleHarness(rate(60, MINUTE), TOKENS)
    assert sum(harness.admits(tokens=300) for _ in range(5)) == 3
    assert harness.free() == [57, 100]
    assert harness.admits(tokens=100)
    rejection = harness.acquire(tokens=1_001).rejection
    assert describe(rejection) == "a cost of 1001 tokens on llm exceeds the burst of 1000"


def test_every_period_applies():
    harness = ThrottleHarness(rate(10), rate(15, DAY))
    assert harness.exhaust() == 10
    harness.advance(SECOND)
    assert harness.exhaust() == 5


def test_agent_subtree_and_provider_limits_nest():
    harness = ThrottleHarness(rate(10))
    harness.submit(quota("org"))
    harness.submit(quota("team", "org"))
    harness.set(rate(5), scope="quota:org")
    harness.set(rate(2), scope="agent:a")
    callers = [caller("a", "team"), caller("b", "team"), caller("c")]
    assert [harness.exhaust(who) for who in callers] == [2, 3, 5]
    assert [harness.why(who=who).scope for who in callers] == ["agent:a", "quota:org", ""]


@pytest.mark.parametrize(
    ("used", "free", "wait_ms"),
    [(200, 800, None), (1_300, -300, 24_000), (1 << 62, -1_000, 66_000)],
)
def test_settling_charges_the_actual_use_once(used, free, wait_ms):
    harness = ThrottleHarness(TOKENS)
    holder = Holder(harness)
    holder.request_tokens(need=cost(tokens=1_000))
    for _ in range(12):
        harness.advance(5 * SECOND)
        holder.request_tokens(keep=cost(tokens=1_000))
    assert harness.free() == [0]
    settle = holder.command(used=cost(tokens=used))
    for command in (settle, settle, holder.command()):
        harness.submit(command)
        assert harness.free() == [free]
    assert getattr(harness.why(100), "retry_after_ms", None) == wait_ms


def test_a_dead_clients_hold_is_charged_and_never_refunded():
    harness = ThrottleHarness(rate(10, burst=100))
    holder = Holder(harness)
    holder.request_tokens(need=cost(40))
    harness.restart()
    harness.advance(HOLD_MS)
    record = holder.request_tokens(used=cost(5), keep=cost(35))
    assert (record.fresh, record.held, harness.free()) == (True, (), [60])
    harness.advance(4 * SECOND)
    assert harness.free() == [100]


def test_retries_and_stale_token_requests_change_nothing():
    harness = ThrottleHarness(rate(100))
    holder = Holder(harness)
    first = holder.command(need=cost(10), feedback=Feedback(failures=1))
    harness.submit(first)
    harness.submit(first)
    assert holder.request_tokens(keep=cost(99)).held == cost(10)
    assert code_of(harness.submit(first)) == "STALE_DRAW"
    assert (harness.free(), len(harness.events(CallsReported))) == ([90], 1)


def test_a_rejected_token_request_still_settles():
    harness = ThrottleHarness(rate(100))
    holder = Holder(harness)
    holder.request_tokens(need=cost(10))
    command = holder.command(used=cost(4), need=cost(101))
    assert [code_of(harness.submit(command)) for _ in range(2)] == ["COST_EXCEEDS_BURST"] * 2
    assert harness.free() == [96]


def test_holds_belong_to_their_principal():
    harness = ThrottleHarness(TOKENS)
    holder = Holder(harness)
    holder.request_tokens(need=cost(tokens=100))
    harness.acquire(tokens=100, permit="p", hold_ms=MINUTE)
    for command in (holder.command(), SettlePermit(NAME, "p", measured=True)):
        assert code_of(harness.submit(command, origin=Origin("other"))) == "WRONG_OWNER"
    assert harness.free() == [800]


@pytest.mark.parametrize(
    ("hold_ms", "used", "free"),
    [(MINUTE, 50, 950), (MINUTE, None, 700), (0, 50, 700), (0, 400, 600)],
)
def test_a_permit_is_granted_and_settled_once(hold_ms, used, free):
    harness = ThrottleHarness(rate(10), TOKENS)
    assert all(harness.admits(tokens=300, permit="p", hold_ms=hold_ms) for _ in range(2))
    assert code_of(harness.acquire(tokens=301, permit="p")) == "KEY_REUSED"
    settle = SettlePermit(NAME, "p", used is not None, cost(tokens=used))
    assert [harness.submit(settle).count for _ in range(2)] == [1, 0]
    assert harness.free() == [9, free]


@pytest.mark.parametrize("held", [False, True])
@pytest.mark.parametrize("detour", [None, rate(1_000, DAY), rate(1, DAY), rate(10, MINUTE), TOKENS])
def test_reconfiguring_mints_nothing(detour, held):
    harness = ThrottleHarness(rate(10, DAY))
    holder = Holder(harness)
    holder.request_tokens(need=cost(10))
    if not held:
        holder.request_tokens(used=cost(10))
    assert (harness.set(detour) if detour else harness.delete()).status == DONE
    if detour and detour.dimension == "requests":
        assert harness.exhaust() == 0
    harness.advance(5 * MINUTE)
    harness.restart()
    harness.set(rate(10, DAY))
    assert harness.exhaust() == (3 if detour == rate(1_000, DAY) else 0)


def test_a_deleted_limit_fails_its_waiters_and_leaves_no_state():
    harness = ThrottleHarness(rate(1))
    harness.exhaust()
    holder = Holder(harness)
    holder.request_tokens(need=cost(1), wait=True)
    harness.delete()
    assert code_of(harness.submit(holder.command(need=cost(1)))) == "UNKNOWN_RATE_LIMIT"
    harness.advance(MINUTE)
    assert b"rate_limits" not in entries.encode_state(harness.state)
    assert machine.next_due_ms(harness.state) == 0


def test_limits_and_holders_are_bounded(monkeypatch):
    monkeypatch.setattr(throttle, "HOLDERS_MAX", 3)
    monkeypatch.setattr("raftalloc.core.throttle.limits.LIMITS_MAX", 1)
    harness = ThrottleHarness(rate(2))
    assert sum(harness.admits() for _ in range(10)) == 2
    Holder(harness).request_tokens()
    assert code_of(harness.acquire()) == "THROTTLE_FULL"
    assert code_of(harness.set(rate(1), scope="agent:a")) == "THROTTLE_FULL"
    assert harness.set(rate(3)).status == DONE


def test_a_limit_outlives_its_quota():
    harness = ThrottleHarness(rate(100))
    harness.submit(quota("team"))
    harness.set(rate(5), scope="quota:team")
    assert harness.submit(DeleteQuota("team")).status == DONE
    assert harness.exhaust(caller(team="team")) == 5
    assert harness.set(rate(6), scope="quota:team").status == DONE
