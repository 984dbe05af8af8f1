"""Edge cases in which a pending request could be stuck or wrongly admitted, checked by the oracle."""

import pytest

from raftalloc.core.model import commands, events, rejections
from raftalloc.core.model.commands import Constraint
from raftalloc.core.model.events import Granted, ReservationMoved
from raftalloc.core.model.records import DONE, GRANTED, QUEUED
from raftalloc.core.query import views
from raftalloc.core.state.queue import pending as queue
from tests.core.support.commands import (
    allocate,
    code_of,
    node,
    not_none,
    provider,
    quota,
    reserve,
)
from tests.core.support.harness import Harness

ON_N1 = (Constraint("is", commands.IN, ("n1",)),)
N1 = (("is", "n1"),)


@pytest.fixture
def harness():
    return Harness(oracle=True)


def test_rejection_does_not_depend_on_a_cached_blocker(harness):
    """Capacity blocks the request first and quota later. A restored replica sees only the quota."""
    harness.submit_at(1000, node("n1", cpu=4000), quota("a", cpu=3000), allocate("b", cpu=3000))
    harness.submit_at(1000, allocate("a", cpu=2000, wait_ms=100_000))
    harness.submit_at(1003, allocate("a", cpu=1000))
    harness.replicas.restore_follower()
    assert code_of(harness.submit_at(1004, allocate("a", cpu=3000))) == rejections.QUOTA_EXCEEDED
    assert code_of(harness.submit_at(1005, allocate("a", cpu=2500))) == rejections.QUOTA_EXCEEDED


def test_a_waiting_array_outlives_its_quota(harness):
    """The quota is deleted after a partial start, so the other members use a new implicit quota."""
    harness.submit_at(1000, node("n1", cpu=8000), quota("a", cpu=1000))
    harness.submit_at(1000, allocate("a", cpu=1000, count=3, wait_ms=100_000))
    harness.submit_at(1001, commands.Cordon("n1"), commands.Release(1, 1, "a"))
    assert harness.submit_at(1003, commands.DeleteQuota("a")).status == DONE
    harness.submit_at(1004, commands.Uncordon("n1"))
    assert [g.allocation_id for g in harness.last_events(Granted)] == [2, 3]
    assert not_none(views.quota(harness.state, "a")).implicit
    assert dict(not_none(views.quota(harness.state, "a")).used) == {"cpu": 2000}


def test_provider_shortage_preempts_nothing_on_nodes(harness):
    """Reclaim is on, but the nodes have free capacity, so their allocations stay."""
    harness.submit_at(1000, node("n1", cpu=8000), provider("p", api_quota=3000))
    harness.submit_at(1000, allocate("a", api_quota=1000, count=3))
    harness.submit_at(61_000, allocate("b", cpu=1000, api_quota=100, wait_ms=100_000))
    assert (
        harness.submit_at(61_000, commands.SetQueue(reclaim=commands.RECLAIM_FAIR)).status == DONE
    )
    harness.submit_at(61_001, commands.Release(1, 1, "a"))
    assert [g.allocation_id for g in harness.last_events(Granted)] == [4]


def test_deleted_quota_stops_blocking(harness):
    harness.submit_at(1000, node("n1", cpu=8000), quota("a", cpu=1000))
    harness.submit_at(1000, allocate("a", cpu=1000), allocate("a", cpu=1000, wait_ms=100_000))
    harness.submit_at(1001, quota("a", cpu=500), commands.Release(1, 1, "a"))
    harness.submit_at(1003, commands.DeleteQuota("a"))
    assert [g.allocation_id for g in harness.last_events(Granted)] == [2]


def test_quota_that_reuses_a_row_starts_afresh(harness):
    harness.submit_at(1000, node("n1", cpu=8000), quota("a", cpu=1000), quota("b", cpu=500))
    harness.submit_at(1000, allocate("b", cpu=1000, wait_ms=100_000))
    assert (
        code_of(harness.result.outcomes and harness.submit_at(1001, allocate("b", cpu=600)))
        == "QUOTA_EXCEEDED"
    )
    harness.submit_at(1002, commands.DeleteQuota("a"), quota("c", cpu=100))
    assert code_of(harness.submit_at(1003, allocate("c", cpu=200))) == rejections.QUOTA_EXCEEDED
    assert harness.submit_at(1004, allocate("a", cpu=4000)).status == GRANTED


def test_implicit_quota_moves_with_its_usage(harness):
    harness.submit_at(
        1000, node("n1", cpu=8000), quota("team", cpu=3000), quota("default", cpu=4000)
    )
    harness.submit_at(1001, allocate("a", cpu=2000), allocate("b", cpu=2000))
    assert code_of(harness.submit_at(1001, allocate("a", cpu=1))) == rejections.QUOTA_EXCEEDED
    harness.submit_at(1002, commands.SetQuota("a", "team", ()))
    assert dict(not_none(views.quota(harness.state, "default")).used) == {"cpu": 2000}
    assert dict(not_none(views.quota(harness.state, "team")).used) == {"cpu": 2000}
    assert harness.submit_at(1003, allocate("a", cpu=1000)).status == GRANTED
    assert code_of(harness.submit_at(1003, allocate("a", cpu=1))) == rejections.QUOTA_EXCEEDED
    assert harness.submit_at(1003, allocate("b", cpu=2000)).status == GRANTED
    harness.submit_at(1004, commands.SetQuota("team", "default", ()))
    assert dict(not_none(views.quota(harness.state, "default")).used) == {"cpu": 7000}
    assert (
        code_of(harness.submit_at(1005, commands.SetQuota("default", "a", ())))
        == rejections.QUOTA_CYCLE
    )


def test_capacity_freed_by_a_moved_reservation_goes_to_the_queue(harness):
    harness.submit_at(1000, node("n1", cpu=8000, attributes=N1), node("n2", cpu=8000))
    harness.submit_at(1000, reserve("r", cpu=6000, start_ms=10_000, duration_ms=5000))
    pending = allocate("w", cpu=4000, wait_ms=100_000, constraints=ON_N1)
    assert harness.submit_at(2001, pending).status == QUEUED
    harness.submit_at(2500, node("n1", cpu=4000, attributes=N1))
    assert [m.node_id for m in harness.last_events(ReservationMoved)] == ["n2"]
    assert [g.node_id for g in harness.last_events(Granted)] == ["n1"]


@pytest.mark.slow
def test_short_request_overtakes_a_longer_one_in_its_bucket(harness):
    """The future reservation blocks only the longer request."""
    harness.submit_at(1000, commands.SetQueue(order=commands.PRIORITY))
    harness.submit_at(1000, node("n1", cpu=4000), allocate("x", cpu=4000, duration_ms=1000))
    harness.submit_at(1000, reserve("r", cpu=4000, start_ms=5000, duration_ms=1000))
    harness.submit_at(1001, allocate("a", cpu=2000, duration_ms=9000, wait_ms=90_000))
    harness.submit_at(1001, allocate("a", cpu=2000, duration_ms=500, wait_ms=90_000))
    harness.submit_at(1001, allocate("a", cpu=2000, duration_ms=700, wait_ms=90_000))
    harness.submit_at(1001, allocate("b", cpu=2000, duration_ms=700, wait_ms=90_000))
    harness.submit_at(2000, commands.Tick())
    assert [g.ends_ms for g in harness.last_events(Granted)] == [2500, 2700]
    harness.submit_at(2500, commands.Tick())
    assert [g.agent_id for g in harness.last_events(Granted)] == ["b"]
    harness.submit_at(6000, commands.Tick())
    assert [g.ends_ms for g in harness.last_events(Granted)] == [15_000]


def test_node_overcommitted_in_one_kind_serves_another_kind(harness):
    harness.submit_at(1000, node("n1", ("T4",), cpu=8000), allocate("x", cpu=8000))
    harness.submit_at(1001, allocate("y", gpu=1000), allocate("a", gpu=1000, wait_ms=90_000))
    harness.submit_at(1001, allocate("b", cpu=500, wait_ms=90_000))
    harness.submit_at(1002, node("n1", ("T4", "T4"), cpu=1000))
    assert [g.agent_id for g in harness.last_events(Granted)] == ["a"]


def test_full_queue_keeps_the_members_already_granted(harness, monkeypatch):
    harness.submit_at(1000, node("n1", cpu=2000))
    harness.submit_at(
        1000, allocate("w", cpu=2000, count=2, gang=False, wait_ms=90_000, priority=1)
    )
    monkeypatch.setattr(queue, "PENDING_MAX", 1)
    harness.submit_at(1001, commands.Release(1, 1, "w"), commands.Cancel(1, "w"))
    harness.submit_at(1002, commands.Tick())
    monkeypatch.setattr(queue, "PENDING_MAX", 0)
    holds = harness.submit_at(
        1003, commands.RegisterNode("n2", provider=False, capacity=(("cpu", 1000),))
    )
    assert holds.status == DONE
    granted = harness.submit_at(1004, allocate("a", cpu=1000, count=5, wait_ms=90_000))
    assert (granted.status, granted.count) == (GRANTED, 1)
    assert (
        code_of(harness.submit_at(1005, allocate("a", cpu=1000, wait_ms=90_000))) == "LIMIT_REACHED"
    )


def test_end_reason_of_the_first_member_survives_withdrawal_of_the_rest(harness):
    harness.submit_at(1000, node("n1", cpu=1000))
    harness.submit_at(1000, allocate("a", cpu=1000, count=2, lease_ttl_ms=1000, wait_ms=5000))
    harness.submit_at(1001, commands.Cordon("n1"))
    harness.submit_at(2000, commands.Tick())
    harness.submit_at(6000, commands.Tick())
    assert len(harness.last_events(events.Withdrawn)) == 1
    assert code_of(harness.submit_at(6001, commands.Renew(1, 1, "a"))) == rejections.LEASE_EXPIRED
