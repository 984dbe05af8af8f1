"""Queue work is repeated only when its inputs change."""

from unittest.mock import Mock

import pytest

from raftalloc.core.model import commands
from raftalloc.core.model.events import Promised
from raftalloc.core.scheduler.backfill import planning
from raftalloc.core.scheduler.order import ranking, rules7
from raftalloc.core.scheduler.screening import ceilings
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness

HOUR_MS = 3_600_000


class Replica(Harness):
    def __init__(self, *setup, **options):
        super().__init__(*setup, now_ms=1, replicas=None, **options)

    def grant(self, agent, **fields):
        """Return the command that releases the new allocation."""
        outcome = self.submit(allocate(agent, **fields))
        assert outcome.token
        return commands.Release(outcome.subject, outcome.token, agent)


@pytest.fixture
def spy(monkeypatch):
    def wrap(module, name):
        monkeypatch.setattr(module, name, wrapper := Mock(wraps=getattr(module, name)))
        return wrapper

    return wrap


def with_plan(**options):
    """`b` waits behind the planned start of `a`, and would fit without it."""
    running = allocate("x", cpu=4, duration_ms=HOUR_MS)
    replica = Replica(
        commands.SetQueue(depth=1), node("n1", cpu=10), node("n2", disk=99), running, **options
    )
    replica.submit(
        allocate("a", cpu=10, wait_ms=2 * HOUR_MS), allocate("b", cpu=5, wait_ms=HOUR_MS)
    )
    replica.submit(replica.grant("x", disk=1))
    assert len(replica.state.planned_starts.by_id) == 1
    return replica


def test_a_grant_that_competes_with_no_request_does_not_sort_the_queue(spy):
    replica = with_plan()
    sorts = spy(ranking, "heads_in_order")
    replica.grant("b", disk=1)
    assert not sorts.called
    replica.grant("x", cpu=1, duration_ms=1)
    assert sorts.called


def test_rules_6_sort_the_queue_again_only_after_a_waiting_tenants_share_changes(spy):
    replica = with_plan(rules=6)
    sorts = spy(rules7, "slots_in_order")
    replica.submit(replica.grant("x", disk=1))
    assert not sorts.called
    replica.grant("b", disk=1)
    replica.grant("x", disk=1)
    assert sorts.called


def test_a_release_retries_a_request_behind_a_plan_only_if_it_can_reorder_them(spy):
    replica = with_plan()
    replica.grant("x", disk=1)  # This keeps the disk contested.
    releases = replica.grant("x", disk=1), replica.grant("b", disk=1)
    attempts = spy(ceilings, "plans_with_own_rank")
    replica.submit(releases[0])
    assert not attempts.called
    replica.submit(releases[1])
    assert attempts.called


def test_a_hopeless_search_is_repeated_only_after_a_release_that_makes_room(spy):
    replica = Replica(node("n1", cpu=10), node("n2", disk=9))
    first, second = replica.grant("x", cpu=2), replica.grant("x", cpu=2)
    replica.grant("x", cpu=3, duration_ms=HOUR_MS)
    replica.submit(allocate("a", cpu=10, wait_ms=2 * HOUR_MS))
    elsewhere = replica.grant("x", disk=1)
    replica.grant("x", cpu=1, duration_ms=1)
    searches = spy(planning, "earliest_start")
    replica.submit(elsewhere, first)
    replica.grant("x", cpu=1, duration_ms=1)
    assert not searches.called
    replica.submit(second)
    replica.grant("x", cpu=1, duration_ms=1)
    assert any(isinstance(event, Promised) for event in replica.last_events(object))
