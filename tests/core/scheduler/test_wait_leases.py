"""A request with `renews_wait` stays in the queue only while its caller renews it."""

from dataclasses import replace

import pytest

from raftalloc.core.codec import entries
from raftalloc.core.fastpath.eligibility import Batch
from raftalloc.core.model.cluster.recovery import PauseScheduling, ResumeScheduling
from raftalloc.core.model.commands import (
    HIGH,
    LOWER_PRIORITY,
    Origin,
    RenewWait,
    SetQueue,
    SwitchRules,
    TakeLead,
)
from raftalloc.core.model.events import Granted, Preempting, Withdrawn
from raftalloc.service.reads.forecast import forecast
from tests.core.support.commands import allocate, node
from tests.core.support.harness import HOUR, MINUTE, SECOND, Harness

TTL = 30 * SECOND
WAITER = replace(allocate("waiter", cpu=2000), wait_ms=HOUR, lease_ttl_ms=TTL, renews_wait=True)


@pytest.fixture
def full():
    return Harness(node("n1", cpu=2000), replace(allocate(cpu=2000), duration_ms=10 * MINUTE))


@pytest.mark.slow
def test_only_the_renewed_request_keeps_its_place(full):
    *dead, alive = (full.submit(WAITER).subject for _ in range(4))
    for _ in range(3):
        full.advance(TTL - 1)
        assert full.submit(RenewWait(alive, "waiter")).rejection is None
    lapsed = [(at, each.request_id, each.reason) for at, each in full.timed_events(Withdrawn)]
    assert lapsed == [(1000 + TTL, each, "LEASE_EXPIRED") for each in dead]
    full.release(1)
    assert [each.request_id for each in full.last_events(Granted)] == [alive]


def test_lapsed_request_preempts_nothing(full):
    full.submit(SetQueue(preemption=LOWER_PRIORITY, min_run_ms=45 * SECOND))
    full.submit(replace(WAITER, priority=HIGH))
    full.advance(2 * MINUTE)
    assert full.events(Preempting) == []


def test_renewal_does_not_extend_the_wait(full):
    request_id = full.submit(replace(WAITER, wait_ms=TTL)).subject
    full.advance_and_submit(TTL, RenewWait(request_id, "waiter"))
    full.advance(SECOND)
    assert full.values(Withdrawn, "reason") == ["DEADLINE"]


def test_renewal_needs_the_owner_and_a_pending_lease(full):
    leased = full.submit(WAITER).subject
    plain = full.submit(replace(WAITER, renews_wait=False)).subject
    renewal = RenewWait(leased, "waiter")
    assert full.submit(renewal, origin=Origin("other")).rejection.code == "WRONG_OWNER"
    full.advance(MINUTE)
    assert full.submit(renewal).rejection.code == "NOT_WAITING"
    assert full.submit(RenewWait(plain, "waiter")).rejection.code == "NO_LEASE"


@pytest.mark.parametrize(
    ("before", "after"),
    [((), TakeLead("r2", MINUTE)), ((PauseScheduling(),), ResumeScheduling())],
)
def test_outage_extends_the_lease(full, before, after):
    full.submit(WAITER, *before)
    full.submit_at(1000 + MINUTE, after)
    full.advance(MINUTE)
    assert [at for at, _ in full.timed_events(Withdrawn)] == [1000 + MINUTE + TTL]


def test_start_estimate_assumes_renewals(full):
    request_id = full.submit(WAITER).subject
    assert forecast(full.state).starts == {request_id: 1000 + 10 * MINUTE}


def test_retry_is_recognized_after_the_rules_were_raised():
    harness, origin = Harness(node("n1", cpu=2000), rules=2), Origin(key="k")
    harness.submit(replace(WAITER, renews_wait=False), origin=origin)
    harness.submit(SwitchRules(3))
    assert harness.submit(WAITER, origin=origin).replayed


def test_requests_that_fit_are_eligible_for_the_fast_path():
    harness = Harness(node("n1", cpu=128_000))
    harness.submit(*[WAITER] * 70)
    entry = entries.decode_entry(entries.encode_entry(harness.entries[-1]))
    assert Batch(entry.envelopes).run_end[0] == 70
    assert len(harness.state.queue.leased()) == 6
