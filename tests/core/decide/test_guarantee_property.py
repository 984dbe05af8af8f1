"""Under random outages and load, each reservation is either served or reported as at risk."""

import pytest

from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import (
    LOW,
    LOWER_PRIORITY,
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    Migrate,
    RemoveNode,
    SetQueue,
    Terminate,
    Uncordon,
)
from raftalloc.core.model.events import (
    ReservationAtRisk,
    ReservationMoved,
)
from raftalloc.core.model.quotas.quota_spec import Budget
from raftalloc.core.query import reservations as reservation_views
from tests.analytics.reference_ledger import Ledger
from tests.core.support.commands import allocate, node, provider, quota, quota_with, reserve
from tests.core.support.harness import MINUTE, Harness
from tests.marks import campaign
from tools.simulation.rng import RandomSource

NODES, PROVIDERS = ("n1", "n2", "n3"), ("p1", "p2")
STEP_MS = 5 * MINUTE


def random_supplier(rng, name):
    if name in PROVIDERS:
        return provider(name, api_quota=rng.choice((4, 8)))
    return node(name, ("A",) * rng.randint(1, 2), cpu=rng.choice((4, 8)))


def random_command(rng, state, now_ms):
    name, priority = rng.choice(NODES + PROVIDERS), rng.choice(commands.PRIORITIES)
    demand = {
        "cpu": rng.randint(1, 4),
        **rng.choice(({}, {"api_quota": 3}, {"gpu": 500}, {"gpu": 1000})),
    }
    live = rng.choice([0, *state.allocations.rows])
    start_ms, duration_ms = now_ms + rng.randrange(4) * STEP_MS, rng.randint(1, 6) * STEP_MS
    request = allocate(
        rng.choice("ab"),
        priority=rng.choice((LOW, priority)),
        duration_ms=rng.choice((0, duration_ms)),
        wait_ms=rng.choice((0, MINUTE)),
        count=rng.choice((1, 1, 2)),
        gang=rng.random() < 0.5,
        **demand,
    )
    choices = [
        *[request, reserve(priority=priority, start_ms=start_ms, duration_ms=duration_ms, **demand)]
        * 4,
        *[random_supplier(rng, name), Uncordon(name)] * 2,
        MarkLost(name),
        MarkReturned(name),
        Drain(name, start_ms, moves=True),
        Migrate(live, grace_ms=rng.choice((0, MINUTE))),
        Terminate(live, "test"),
        rng.choice(
            (
                Cordon(name),
                RemoveNode(name, force=True),
                commands.CancelReservation(rng.choice([0, *state.reservations.by_id])),
            )
        ),
        SetQueue(
            preemption=rng.choice(commands.PREEMPTIONS), lost_timeout_ms=rng.choice((0, STEP_MS))
        ),
    ]
    for each in reservation_views.reservations(state):
        part = {kind: amount // rng.randint(1, 2) or 1 for kind, amount in each.demand}
        choices += [allocate(reservation_id=each.reservation_id, **part)] * 2 * each.open
    return rng.choice(choices)


def spare(state, supplier, kind, at_ms):
    """Count by brute force what is left at a time, once preemptible work has made way."""
    row, column, get = state.fleet.row(supplier), state.kinds.column(kind), state.allocations.get
    active = [
        each
        for each in state.reservations.by_id.values()
        if each.event.start_ms <= at_ms < each.event.end_ms and supplier in each.event.suppliers
    ]
    may_preempt = state.queue.settings.preemption == LOWER_PRIORITY and at_ms > state.now_ms
    priority = max((each.event.priority for each in active if may_preempt), default=0)
    left = state.fleet.matrix.capacity[row, column]
    left -= sum(dict(each.event.demand).get(kind, 0) for each in active)
    for held in state.allocations.rows.values():
        if drawn_from := state.reservations.by_id.get(get(held, "reservation_id")):
            stays = supplier not in drawn_from.event.suppliers
        else:
            stays = get(held, "priority") >= priority and not get(held, "preempt_ms")
        if stays and not 0 < get(held, "ends_ms") <= at_ms:
            left -= sum(n for k, n, s in state.supplied_parts(held) if (k, s) == (column, row))
    return left


def check_guarantee(harness):
    state, fleet = harness.state, harness.state.fleet
    for each in reservation_views.reservations(state):
        for (kind, _), supplier in zip(each.demand, each.suppliers, strict=True):
            if not supplier:
                assert each.reservation_id in harness.values(ReservationAtRisk, "reservation_id")
                assert state.now_ms < state.reservations.by_id[each.reservation_id].check_ms
                continue
            assert fleet.states[fleet.row(supplier)] in (events.READY, events.CORDONED)
            assert not fleet.is_lost(fleet.row(supplier))
            assert spare(state, supplier, kind, max(each.start_ms, state.now_ms)) >= 0


def run_walk(seed, steps):
    rng, ledger = RandomSource(seed, "guarantees"), Ledger("node", from_ms=0)
    harness = Harness(
        *(random_supplier(rng, name) for name in NODES + PROVIDERS),
        quota_with("a", agent_limits=(("cpu", 30),), budgets=(Budget("api_quota", 10**9),)),
        quota("a", cpu=16),
        SetQueue(preemption=LOWER_PRIORITY),
    )
    for _ in range(steps):
        harness.submit(random_command(rng, harness.state, harness.now_ms))
        if 0 < next_due_ms(harness.state) <= harness.now_ms:
            harness.advance_to(harness.now_ms)
        check_guarantee(harness)
        harness.now_ms += rng.choice((0, 0, 0, 10_000, 30_000, STEP_MS))
    for at_ms, event in enumerate(harness.log):  # Usage reports must be able to follow any history.
        ledger.add(at_ms, [events.EventRecord(event, 0)])
    return harness


@pytest.mark.slow
def test_reservation_is_served_or_reported():
    walks = [run_walk(seed, 150) for seed in range(campaign(short=1, long=8))]
    assert sum(bool(each.events(ReservationMoved)) for each in walks) > len(walks) / 2
