"""Four times the input takes about four times the work. Work is counted, not timed."""

import pytest

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import MarkLost
from raftalloc.core.model.events import Granted, ReservationMade
from raftalloc.core.model.reservation_templates import (
    ON_WORKFLOW_END,
    TEMPLATES_MAX,
    ExtendSeries,
    ReservationTriggered,
)
from raftalloc.core.state.reservations import RESERVATIONS_MAX
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.plain_cluster import PlainCluster
from tests.core.support.timed_cluster import DAY, HOUR, MINUTE

BUDGET = 1 << 60


def fleet(size):
    return [node(f"n{number}", cpu=10) for number in range(size)]


def members_wait_for_many_nodes(size):
    types = [f"t{number}" for number in range(size)]
    cluster = PlainCluster(*fleet(size), quota("team"), *(quota(each, "team") for each in types))
    cluster.run(reserve(start_ms=HOUR, duration_ms=0, nodes=size, shared_with=("team",), idle_ms=1))
    cluster.run(*(allocate(each, cpu=1, wait_ms=DAY, duration_ms=DAY) for each in types * 5))
    cluster.advance_to(HOUR)
    cluster.run(*(allocate(each, cpu=1) for each in types * 5))
    assert len(cluster.events(Granted)) == 10 * size


def an_array_draws_from_many_reservations(size):
    shared = reserve(start_ms=0, duration_ms=0, cpu=1, shared_with=("a",))
    cluster = PlainCluster(node("n1", cpu=4 * size), *[shared] * 4 * size)
    assert cluster.run(allocate(cpu=1, count=4 * size)).count == 4 * size


def many_nodes_fail_and_return(size):
    cluster = PlainCluster(*fleet(size), reserve(start_ms=0, duration_ms=0, nodes=size))
    cluster.run(*(MarkLost(each.node_id) for each in fleet(size)), *fleet(size))
    assert not cluster.state.reservations.at_risk


def many_reservations_wait_for_one_workflow(size):
    waiting = reserve(
        start_ms=0, duration_ms=HOUR, cpu=1, trigger="w", trigger_on=ON_WORKFLOW_END, wait_ms=DAY
    )
    cluster = PlainCluster(node("n1", cpu=10 * size), *[waiting] * size)
    cluster.run(allocate(cpu=1, count=10 * size, duration_ms=MINUTE))
    cluster.advance_to(2 * MINUTE)
    assert len(cluster.events(ReservationTriggered)) == size


def counted_work(scenario, size):
    runner = work.Runner(BUDGET)
    runner.start(lambda: scenario(size))
    return BUDGET - runner.budget


@pytest.mark.slow
@pytest.mark.parametrize(
    "scenario",
    [
        members_wait_for_many_nodes,
        an_array_draws_from_many_reservations,
        many_nodes_fail_and_return,
        many_reservations_wait_for_one_workflow,
    ],
)
def test_work_grows_with_the_input_and_not_with_its_square(scenario):
    assert 3 < counted_work(scenario, 100) / counted_work(scenario, 25) < 6


@pytest.mark.slow
def test_the_limits_on_templates_and_reservations_are_reported():
    series = reserve(start_ms=0, duration_ms=HOUR, cron="0 0 * * *", nodes=1000)
    cluster = PlainCluster(*fleet(1000), *[series] * TEMPLATES_MAX)
    assert code_of(cluster.run(series)) == rejections.LIMIT_REACHED
    cluster.run(ExtendSeries(1, tuple(range(DAY, 6 * DAY, DAY))))
    assert len(cluster.events(ReservationMade)) == RESERVATIONS_MAX // 1000 * 1000
    assert cluster.state.templates.by_id[1].unbooked == {5 * DAY: rejections.LIMIT_REACHED}
