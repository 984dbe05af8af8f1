"""Queue work is repeated only when its inputs change."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.events import Promised
from raftalloc.core.scheduler import admission, backfill, ordering
from raftalloc.core.state.root import State
from tests.core.support.commands import allocate, node

HOUR_MS = 3_600_000


class Replica:
    def __init__(self, *setup):
        self.state = State.genesis()
        self.send(commands.SwitchRules(2), *setup)

    def send(self, *asked):
        entry = Entry(1, "r1", tuple(map(CommandEnvelope, asked)))
        applied = apply(self.state, entry, self.state.index + 1)
        self.events = [record.event for record in applied.events]
        return applied.outcomes[-1]

    def grant(self, agent, **fields):
        """Return the command that releases the new allocation."""
        outcome = self.send(allocate(agent, **fields))
        assert outcome.token
        return commands.Release(outcome.subject, outcome.token, agent)


@pytest.fixture
def spy(monkeypatch):
    def wrap(module, name):
        monkeypatch.setattr(module, name, wrapper := Mock(wraps=getattr(module, name)))
        return wrapper

    return wrap


@pytest.fixture
def replica():
    """`b` waits behind the planned start of `a`, and would fit without it."""
    running = allocate("x", cpu=4, duration_ms=HOUR_MS)
    replica = Replica(commands.SetQueue(depth=1), node("n1", cpu=10), node("n2", disk=99), running)
    replica.send(allocate("a", cpu=10, wait_ms=2 * HOUR_MS), allocate("b", cpu=5, wait_ms=HOUR_MS))
    replica.send(replica.grant("x", disk=1))
    assert len(replica.state.planned_starts.by_id) == 1
    return replica


def test_the_queue_is_sorted_again_only_after_a_waiting_tenants_share_changes(replica, spy):
    sorts = spy(ordering, "slots_in_order")
    replica.send(replica.grant("x", disk=1))
    assert not sorts.called
    replica.grant("b", disk=1)
    replica.grant("x", disk=1)
    assert sorts.called


def test_a_release_retries_a_request_behind_a_plan_only_if_it_can_reorder_them(replica, spy):
    releases = replica.grant("x", disk=1), replica.grant("b", disk=1)
    attempts = spy(admission, "try_start")
    replica.send(releases[0])
    assert not attempts.called
    replica.send(releases[1])
    assert attempts.called


def test_a_hopeless_search_is_repeated_only_after_a_release_that_makes_room(spy):
    replica = Replica(node("n1", cpu=10), node("n2", disk=9))
    first, second = replica.grant("x", cpu=2), replica.grant("x", cpu=2)
    replica.grant("x", cpu=3, duration_ms=HOUR_MS)
    replica.send(allocate("a", cpu=10, wait_ms=2 * HOUR_MS))
    elsewhere = replica.grant("x", disk=1)
    searches = spy(backfill, "earliest_start")
    replica.send(elsewhere, first)
    replica.grant("x", disk=1)
    assert not searches.called
    replica.send(second)
    replica.grant("x", disk=1)
    assert any(isinstance(event, Promised) for event in replica.events)
