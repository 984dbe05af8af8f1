"""Repeats that take too long to provoke on a replica."""

import json
from types import SimpleNamespace

import pytest

from raftalloc.api.v1 import events_pb2, quotas_pb2
from raftalloc.core.model import events
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.model.quotas.periods import DAY, ROLLING
from raftalloc.core.model.throttling import throttle_events
from raftalloc.integrations.export.log import Cursor
from raftalloc.integrations.webhook.selection import Selector
from raftalloc.integrations.webhook.state import State
from raftalloc.server.convert.events import detail_json

HOUR_MS = 3_600_000


async def select_all(timed_events, ends_ms=0, **budget):
    """Return the times of the events that become alerts, and the state afterwards."""

    async def list_quotas(_):
        use = {"budget": {"kind": "cost", "amount_unit_s": 100, **budget}, "ends_ms": ends_ms}
        return quotas_pb2.ListQuotasResponse(quotas=[{"agent_type": "acme", "budgets": [use]}])

    state = State("local", Cursor())
    selector = Selector(SimpleNamespace(quotas=SimpleNamespace(list_quotas=list_quotas)), state)
    times = []
    for at_ms, event in timed_events:
        logged = events_pb2.Event(
            type=type(event).__name__, at_ms=at_ms, detail_json=detail_json(event)
        )
        if alert := await selector.select(logged):
            json.dumps(dict(alert.facts))
            times.append(at_ms)
    state.cursor = Cursor(at_ms=10 * DAY_MS)
    selector.forget_ended_periods()
    return times, state


def refused(renews_ms, field="usage", amount=100):
    numbers = {"asked_time.cost": 9, "left_time.cost": 1, "budget_time.cost": amount}
    numbers["renews_at_ms"] = renews_ms
    return events.Refused("BUDGET_EXCEEDED", field, "acme", tuple(numbers.items()))


@pytest.mark.parametrize(
    ("budget", "step_hours", "expected_hours"),
    [({"period": DAY}, 24, [5, 24, 48]), ({"period": ROLLING, "length_ms": DAY_MS}, 1, [5, 29])],
)
def test_refusal_is_reported_once_in_each_period(run, budget, step_hours, expected_hours):
    refusals = [
        (hour * HOUR_MS, refused((hour // step_hours + 1) * step_hours * HOUR_MS))
        for hour in range(5, 50)
    ]
    times, state = run(select_all(refusals, **budget))
    assert times == [hour * HOUR_MS for hour in expected_hours]
    assert state.refusals == {}


@pytest.mark.parametrize("midnight", [24, 23, 11, 32])
def test_refusal_that_is_read_late_does_not_hide_that_of_the_next_period(run, midnight):
    hours = [midnight - 2, midnight - 1, midnight, midnight + 23]
    refusals = [(hour * HOUR_MS, refused(0, "duration_ms")) for hour in hours]
    times, _ = run(select_all(refusals, ends_ms=midnight * HOUR_MS + DAY_MS, period=DAY))
    assert times == [(midnight - 2) * HOUR_MS, midnight * HOUR_MS]


def test_standing_reservation_counts_only_under_a_budget_of_the_quota(run):
    refusals = [(1, refused(DAY_MS, "resources", amount=50)), (2, refused(DAY_MS, "resources"))]
    assert run(select_all(refusals, period=DAY))[0] == [2]


def test_failed_probes_and_retries_are_not_reported(run):
    blocked = throttle_events.ProviderBlocked("llm", "insufficient_quota", "proxy")
    at_risk = events.ReservationAtRisk(7, "NODE_LOST", "agent", "demo", "box")
    history = [
        blocked,
        blocked,
        throttle_events.ProviderResumed("llm", "acme"),
        blocked,
        throttle_events.ProviderResumed("llm"),
        events.ReservationAtRisk(7, "AWAITING_NODE", "agent", "demo", ""),
        at_risk,
        at_risk,
        events.NodeContactChanged("box", lost=True),
        events.NodeRemoved("box"),
    ]
    times, state = run(select_all(enumerate(history)))
    assert times == [0, 6, 8]
    assert list(state.ongoing) == ["reservation 7"]
