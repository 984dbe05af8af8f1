"""The guarantees of every kind of reservation hold after each entry of a random history."""

from collections import Counter

import pytest

from raftalloc.core.machine import next_due_ms
from raftalloc.core.model import events, rejections
from raftalloc.core.model.commands import LOWER_PRIORITY, Tick
from raftalloc.core.model.events import (
    Granted,
    ReservationDefined,
    ReservationEnded,
    ReservationMade,
)
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_NAME,
    ON_WORKFLOW_START,
    ExtendSeries,
    ReservationNotBooked,
    ReservationTriggered,
)
from raftalloc.core.query import views
from raftalloc.core.scheduler.reservations.draws import sharing
from raftalloc.core.scheduler.reservations.draws.windows import sharing_options
from tests.core.support import reservation_walk
from tests.core.support.harness import Harness
from tests.marks import campaign
from tools.simulation.rng import RandomSource


def spare(state, supplier, kind, at_ms):
    """Count by brute force what is left at a time, once preemptible work has made way."""
    row, column, get = state.fleet.row(supplier), state.kinds.column(kind), state.allocations.get
    active = [
        each
        for each in state.reservations.by_id.values()
        if each.event.start_ms <= at_ms < each.until_ms and supplier in each.event.suppliers
    ]
    may_preempt = state.queue.settings.preemption == LOWER_PRIORITY and at_ms > state.now_ms
    priority = max((each.event.priority for each in active if may_preempt), default=0)
    left = state.fleet.matrix.capacity[row, column]
    left -= sum(dict(each.event.demand).get(kind, 0) for each in active)
    for held in state.allocations.rows.values():
        if drawn_from := state.reservations.by_id.get(get(held, "reservation_id")):
            stays = supplier not in drawn_from.event.suppliers
            stays = stays or kind not in dict(drawn_from.event.demand)
        else:
            stays = get(held, "priority") >= priority and not get(held, "preempt_ms")
        if stays and not 0 < get(held, "ends_ms") <= at_ms:
            left -= sum(n for k, n, s in state.supplied_parts(held) if (k, s) == (column, row))
    return left


def check_capacity(state):
    """Each node of each reservation is served, or is at risk and will be retried."""
    fleet = state.fleet
    for reservation_id, each in state.reservations.by_id.items():
        assert each.open == (each.event.start_ms <= state.now_ms)
        assert state.now_ms < each.until_ms
        for (kind, _), supplier in zip(each.event.demand, each.event.suppliers, strict=True):
            if not supplier:
                assert reservation_id in state.reservations.at_risk
                assert state.now_ms < each.check_ms
                continue
            assert fleet.states[fleet.row(supplier)] in (events.READY, events.CORDONED)
            assert not fleet.is_lost(fleet.row(supplier))
            assert spare(state, supplier, kind, max(each.event.start_ms, state.now_ms)) >= 0


def check_groups(harness):
    """The nodes of a reservation end together, and it is idle no longer than it may be."""
    state, made = harness.state, harness.events(ReservationMade)
    sizes = Counter(each.group_id or each.reservation_id for each in made)
    for group_id, group in state.reservations.groups.items():
        assert len(group.by_id) == sizes[group_id]
        assert not 0 < state.reservations.idle_deadline_ms(group_id) <= state.now_ms


def check_sharing(state):
    """If a member's request waits although it fits, some other request waits for that room."""
    waiting = [each.queued for each in state.queue.requests.values()]
    for group in state.reservations.groups.values():
        tenants = set(group.first.event.shared_with) if group.first.open else set()
        members = [each for each in waiting if tenants & set(state.tenant_names(each.agent_type))]
        fits = [
            bool(sharing._plan(state, group, options, each.count if each.gang else 1))
            for each in members
            if sharing._fits_if_undrawn(state, group, options := sharing_options(state, each))
        ]
        assert not (fits and all(fits))


def check_conditional(harness, defined):
    state, own_id = harness.state, defined.reservation_id
    fired = harness.values(ReservationTriggered, "reservation_id").count(own_id)
    made = [each for each in harness.events(ReservationMade) if each.template_id == own_id]
    booked = len({each.group_id or each.reservation_id for each in made})
    ended = harness.values(ReservationEnded, "reservation_id").count(own_id)
    is_waiting = own_id in state.templates.by_id
    assert booked <= fired <= 1
    assert booked + ended + is_waiting == 1
    assert all(each.start_ms >= defined.start_ms for each in made)
    if not is_waiting:
        return
    assert state.now_ms < defined.expires_ms
    if fired:
        assert own_id in harness.values(ReservationNotBooked, "reservation_id")
    elif defined.trigger_on != ON_NAME:
        later = harness.log[harness.log.index(defined) :]
        live = [each.workflow_id for each in views.allocations(state, limit=1000)]
        pending = [each.queued.workflow_id for each in state.queue.requests.values()]
        granted = [each.workflow_id for each in later if isinstance(each, Granted)]
        if defined.trigger in live + granted:
            assert defined.trigger_on != ON_WORKFLOW_START
            assert defined.trigger in live + pending


def check_series(harness, defined, starts):
    """Each start is booked once, or reported and still retried, or reported as missed."""
    state, own_id = harness.state, defined.reservation_id
    booked = Counter(
        each.end_ms - defined.duration_ms
        for each in harness.events(ReservationMade)
        if each.template_id == own_id and each.group_id in (0, each.reservation_id)
    )
    reports = [e for e in harness.events(ReservationNotBooked) if e.reservation_id == own_id]
    missed = Counter(each.start_ms for each in reports if each.code == rejections.WINDOW_PAST)
    assert set((booked + missed).values()) <= {1}
    if template := state.templates.by_id.get(own_id):
        assert booked + missed + Counter(list(template.unbooked)) == Counter(starts)
        assert set(template.unbooked) <= {each.start_ms for each in reports}
        for start_ms in template.unbooked:
            assert state.now_ms < template.check_ms <= start_ms + defined.duration_ms


def run_walk(seed, steps):
    rng, starts = RandomSource(seed, "reservation kinds"), {}
    harness = Harness(*reservation_walk.random_setup(rng))
    for _ in range(steps):
        batch = reservation_walk.random_entry(rng, harness.state, harness.now_ms)
        harness.submit(*batch)
        while 0 < next_due_ms(harness.state) <= harness.now_ms:
            harness.submit(Tick())
        for each in batch:
            if isinstance(each, ExtendSeries):
                seen = starts.setdefault(each.reservation_id, [0])
                seen += [start_ms for start_ms in each.starts if start_ms > seen[-1]]
        check_capacity(harness.state)
        check_groups(harness)
        check_sharing(harness.state)
        for defined in harness.events(ReservationDefined):
            if defined.cron:
                check_series(harness, defined, starts.get(defined.reservation_id, [0])[1:])
            else:
                check_conditional(harness, defined)
        harness.now_ms += reservation_walk.random_pause_ms(rng)
    return harness


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=6)))
def test_every_kind_of_reservation_keeps_its_promise(seed):
    harness = run_walk(seed, 100)
    assert any(harness.values(ReservationMade, "template_id"))
    assert any(harness.values(Granted, "reservation_id"))
