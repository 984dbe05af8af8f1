"""Four times the input takes about four times the work. Work is counted, not timed."""

import pytest

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import MarkLost
from raftalloc.core.model.events import Granted, ReservationMade
from raftalloc.core.model.scheduling.reservation_templates import (
    ON_WORKFLOW_END,
    TEMPLATES_MAX,
    ExtendSeries,
    ReservationTriggered,
)
from raftalloc.core.state.reservations.table import RESERVATIONS_MAX
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

BUDGET = 1 << 60


def fleet(size):
    return [node(f"n{number}", cpu=10) for number in range(size)]


def members_wait_for_many_nodes(size):
    types = [f"t{number}" for number in range(size)]
    harness = Harness(
        *fleet(size), quota("team"), *(quota(each, "team") for each in types), replicas=None
    )
    harness.submit(
        reserve(start_ms=HOUR, duration_ms=0, nodes=size, shared_with=("team",), idle_ms=1)
    )
    harness.submit(*(allocate(each, cpu=1, wait_ms=DAY, duration_ms=DAY) for each in types * 5))
    harness.advance_to(HOUR)
    harness.submit(*(allocate(each, cpu=1) for each in types * 5))
    assert len(harness.events(Granted)) == 10 * size


def an_array_draws_from_many_reservations(size):
    shared = reserve(start_ms=0, duration_ms=0, cpu=1, shared_with=("a",))
    harness = Harness(node("n1", cpu=4 * size), *[shared] * 4 * size, replicas=None)
    assert harness.submit(allocate(cpu=1, count=4 * size)).count == 4 * size


def many_nodes_fail_and_return(size):
    harness = Harness(*fleet(size), reserve(start_ms=0, duration_ms=0, nodes=size), replicas=None)
    harness.submit(*(MarkLost(each.node_id) for each in fleet(size)), *fleet(size))
    assert not harness.state.reservations.at_risk


def many_reservations_wait_for_one_workflow(size):
    waiting = reserve(
        start_ms=0, duration_ms=HOUR, cpu=1, trigger="w", trigger_on=ON_WORKFLOW_END, wait_ms=DAY
    )
    harness = Harness(node("n1", cpu=10 * size), *[waiting] * size, replicas=None)
    harness.submit(allocate(cpu=1, count=10 * size, duration_ms=MINUTE))
    harness.advance_to(2 * MINUTE)
    assert len(harness.events(ReservationTriggered)) == size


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
    harness = Harness(*fleet(1000), *[series] * TEMPLATES_MAX, replicas=None)
    assert code_of(harness.submit(series)) == rejections.LIMIT_REACHED
    harness.submit(ExtendSeries(1, tuple(range(DAY, 6 * DAY, DAY))))
    assert len(harness.events(ReservationMade)) == RESERVATIONS_MAX // 1000 * 1000
    assert harness.state.templates.by_id[1].unbooked == {5 * DAY: rejections.LIMIT_REACHED}
