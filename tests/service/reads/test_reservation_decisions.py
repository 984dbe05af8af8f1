"""Explanations of past draws from reservations, and of preemptions for reservations and pools."""

import pytest

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import CRITICAL, HIGH, LOW, LOWER_PRIORITY, Drain, SetQueue
from raftalloc.core.model.events import Granted, Preempting, Queued
from raftalloc.core.model.fleet.pools import PREEMPT, MoveNodes, SetPool
from raftalloc.core.model.records import FITS_NOW, MUST_WAIT
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.state.root import State
from raftalloc.service.reads.decisions import explain_decision
from tests.core.support import reservation_walk
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import HOUR, Harness
from tests.marks import campaign

IN_POOL = node("n1", cpu=8, attributes=(("pool", "p"),))
SHARED = reserve("owner", start_ms=0, duration_ms=0, cpu=4, shared_with=("a",))


def decisions(cluster, event_type):
    """Explain every event of a type in a cluster's history."""
    state, found = State.genesis(), []
    for index, (entry, records) in enumerate(cluster.history, 1):
        encoded = entries.encode_entry(entry), entries.encode_events(records)
        block = entries.Block(index, entry.at_ms, *encoded, entries.CHAIN_START)
        found += [
            explain_decision(entries.decode_state(entries.encode_state(state)), block, sequence)
            for sequence, record in enumerate(records)
            if isinstance(record.event, event_type)
        ]
        machine.fold(state, records, index=index, at_ms=entry.at_ms)
    return found


def test_a_shared_draw_names_its_reservation_whether_or_not_it_waited():
    cluster = Harness(
        node("n1", cpu=4), SHARED, *[allocate(cpu=4, wait_ms=HOUR)] * 2, replicas=None
    )
    cluster.release(2)
    found = decisions(cluster, Granted)
    shown = [(d.explanation.verdict, d.explanation.chosen, d.request.reservation_id) for d in found]
    assert shown == [(FITS_NOW, "n1", 1)] * 2


def test_a_gang_too_large_for_the_reservation_is_explained_on_the_fleet():
    fleet = node("n1", cpu=4), node("n2", cpu=8)
    cluster = Harness(*fleet, SHARED, allocate(cpu=4, count=2, gang=True), replicas=None)
    found = [each.explanation for each in decisions(cluster, Granted)]
    assert [(each.chosen, each.reservation_id) for each in found] == [("n2", 0)] * 2


def test_the_victim_of_a_standing_reservation_is_explained_within_its_pool():
    cluster = Harness(IN_POOL, SetQueue(preemption=LOWER_PRIORITY), replicas=None)
    cluster.submit(allocate(cpu=8, priority=LOW), node("elsewhere", cpu=8))
    cluster.submit(reserve(start_ms=0, duration_ms=0, pool="p"))
    (found,) = decisions(cluster, Preempting)
    assert (found.request.reservation_id, found.request.duration_ms) == (2, 0)
    assert found.explanation.verdict == MUST_WAIT


@pytest.mark.parametrize(
    ("dedicated_to", "expected"),
    [(("audit",), (rejections.POOL_DEDICATED, "q")), ((), ("POOL", "p"))],
)
def test_the_victim_of_a_pool_move_is_told_which_pool_excludes_it(dedicated_to, expected):
    cluster = Harness(IN_POOL, allocate(cpu=1, terms=PlacementSpec("p")), replicas=None)
    cluster.submit(SetPool("q", dedicated_to=dedicated_to), MoveNodes(("n1",), "q", PREEMPT))
    (found,) = decisions(cluster, Preempting)
    assert [(each.code, each.subject) for each in found.explanation.blockers] == [expected]


def test_every_member_of_a_gang_that_preempted_is_explained_as_fitting():
    settings = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0, ageing_ms=5000)
    cluster = Harness(node("n1", cpu=10), settings, replicas=None)
    cluster.submit(allocate("b", cpu=8, priority=LOW), allocate("d", cpu=2, priority=CRITICAL))
    cluster.submit(allocate("c", cpu=10, priority=CRITICAL, wait_ms=2 * HOUR, duration_ms=HOUR))
    cluster.submit(allocate(cpu=4, count=2, gang=True, priority=HIGH, wait_ms=HOUR))
    cluster.advance_to(90_000)
    found = [each for each in decisions(cluster, Granted) if each.event.agent_id == "a"]
    assert [each.explanation.verdict for each in found] == [FITS_NOW] * 2


def check_walk(seed):
    found = decisions(reservation_walk.walk(seed, 60), Granted | Queued | Preempting)
    assert found
    for each in found:
        if isinstance(each.event, Granted):
            assert each.explanation.verdict == FITS_NOW, each
            assert bool(each.request.reservation_id) == bool(each.event.reservation_id)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(campaign(short=1, long=3)))
def test_every_decision_of_a_random_history_can_be_explained(seed):
    check_walk(seed)


def test_the_victim_of_a_drain_is_explained_by_the_allocation_that_must_move():
    cluster = Harness(IN_POOL, SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0), replicas=None)
    cluster.submit(allocate("service", cpu=8, priority=HIGH), node("n2", cpu=8), allocate(cpu=8))
    cluster.submit(Drain("n1", HOUR, moves=True))
    cluster.advance(HOUR)
    (found,) = decisions(cluster, Preempting)
    assert (found.request.agent_id, found.explanation.verdict) == ("service", MUST_WAIT)
    assert decisions(cluster, Granted)[-1].explanation.chosen == "n2"
