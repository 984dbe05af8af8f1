"""After a counterfactual run diverges, commands still reach the reservation or pool they meant."""

import pytest

from raftalloc.core.codec import entries
from raftalloc.core.invariants import check
from raftalloc.core.model.commands import (
    FIRST_FIT,
    WORST_FIT,
    CancelReservation,
)
from raftalloc.core.model.fleet.pools import ConfirmRemoval, ScalePool, SetPool, ordered_node_id
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.model.scheduling.reservation_templates import ExtendSeries, FireTrigger
from raftalloc.core.query import views
from raftalloc.core.state.root import State
from raftalloc.replay.counterfactual.matching import BaselineIndex
from raftalloc.replay.counterfactual.runner import CounterfactualRun, Overrides
from tests.core.support import reservation_walk
from tests.core.support.commands import allocate, node, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness
from tests.marks import campaign

SPREAD_OUT = Overrides(policy=WORST_FIT)


def rerun(cluster, overrides=SPREAD_OUT):
    index = BaselineIndex()
    run = CounterfactualRun(State.genesis(), entries.CHAIN_START, overrides, index)
    blocks = [
        entries.Block(at, entry.at_ms, entries.encode_entry(entry), entries.encode_events(log), b"")
        for at, (entry, log) in enumerate(cluster.history, 1)
    ]
    for block, records in [(block, index.add_block(block)) for block in blocks]:
        run.add_block(block, records)
    assert check(run.state) == []
    return run


@pytest.fixture
def cluster():
    """A log whose last request is rejected under `worst_fit`, so that all later IDs are lower."""
    cluster = Harness(node("n1", cpu=8), node("n2", cpu=8), replicas=None)
    for cpu in (4, 4, 8):
        cluster.submit(allocate(cpu=cpu, policy=FIRST_FIT, duration_ms=MINUTE))
    cluster.advance_to(HOUR)
    return cluster


def drawn_from(run):
    """Return the reservation of each live allocation."""
    live = views.allocations(run.state, limit=100)
    return [run.state.reservations.by_id[each.reservation_id].event for each in live]


def test_any_node_of_a_group_is_translated(cluster):
    first_id = cluster.submit(reserve(start_ms=0, duration_ms=HOUR, nodes=2, cpu=4)).subject
    cluster.submit(allocate(cpu=4, count=2, reservation_id=first_id + 1))
    assert [each.group_id for each in drawn_from(rerun(cluster))] == [first_id - 1] * 2


def test_a_series_and_its_occurrences_are_translated(cluster):
    series_id = cluster.submit(
        reserve(start_ms=0, duration_ms=HOUR, cpu=4, cron="0 0 * * *")
    ).subject
    cluster.submit(ExtendSeries(series_id, (DAY, 2 * DAY, 3 * DAY)))
    cluster.now_ms = DAY
    cluster.submit(*(allocate(cpu=2, reservation_id=series_id + offset) for offset in (0, 1)))
    cluster.submit(CancelReservation(series_id + 2))
    run = rerun(cluster)
    assert [each.start_ms for each in drawn_from(run)] == [DAY, DAY]
    assert [each.event.start_ms for each in run.state.reservations.by_id.values()] == [DAY, 3 * DAY]


def test_a_conditional_reservation_and_its_booking_are_translated(cluster):
    waiting = reserve(start_ms=0, duration_ms=HOUR, cpu=4, trigger="go", wait_ms=HOUR)
    template_id = cluster.submit(waiting).subject
    cluster.submit(FireTrigger("go"))
    cluster.submit(*(allocate(cpu=2, reservation_id=template_id + offset) for offset in (0, 1)))
    assert [each.template_id for each in drawn_from(rerun(cluster))] == [template_id - 1] * 2


def test_a_pool_is_updated_only_if_it_was_in_the_log(cluster):
    cluster.submit(allocate(cpu=1, duration_ms=1))
    cluster.now_ms += MINUTE  # The counterfactual run adds a tick, which shifts the next index.
    cluster.submit(SetPool("p"))
    version = cluster.state.pools.by_name["p"].version
    cluster.submit(SetPool("p", version, policy=FIRST_FIT))
    cluster.submit(SetPool("p", version, policy=WORST_FIT))
    assert rerun(cluster).state.pools.by_name["p"].policy == FIRST_FIT


def test_elastic_nodes_come_and_go_as_recorded(cluster):
    cluster.submit(SetPool("e", capacity=(("cpu", 8),), max_nodes=1, startup_ms=HOUR))
    cluster.submit(allocate(cpu=8, duration_ms=MINUTE, wait_ms=HOUR, terms=PlacementSpec("e")))
    node_id = ordered_node_id("e", cluster.submit(ScalePool("e")).subject)
    cluster.submit(node(node_id, cpu=8))
    assert [each.node_id for each in views.allocations(rerun(cluster).state, limit=9)] == [node_id]
    cluster.advance_to(2 * HOUR)
    cluster.submit(ScalePool("e"), ScalePool("e"), ConfirmRemoval(node_id))
    assert cluster.state.fleet.row(node_id) == rerun(cluster).state.fleet.row(node_id) == -1


def check_walk(seed):
    cluster = reservation_walk.walk(seed, 80)
    assert not rerun(cluster, Overrides()).diverged_at
    assert rerun(cluster).diverged_at


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(campaign(short=1, long=3)))
def test_a_random_history_can_be_decided_again(seed):
    check_walk(seed)
