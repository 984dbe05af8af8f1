"""Work that ends early gets a notice and a grace period, and is requeued."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model import events as e
from raftalloc.core.model.fleet.pools import DRAIN, MoveNodes, SetPool
from raftalloc.core.model.rejections import RESERVATION_NOT_OPEN
from raftalloc.core.model.rules import RULES_5
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.support.commands import allocate, code_of, node, quota, reserve
from tests.core.support.harness import DAY, HOUR, MINUTE, SECOND, Harness

GRACE = 30 * SECOND
DEADLINE = MINUTE
WORK = allocate(cpu=4, wait_ms=DAY, requeue=True)
DRAIN_NODE = c.Drain("n", deadline_ms=DEADLINE, moves=True)


def notices(harness):
    return [(at_ms, each.deadline_ms) for at_ms, each in harness.timed_events(e.Preempting)]


def ends(harness):
    return [(at_ms, each.reason) for at_ms, each in harness.timed_events(e.Ended)]


def requeued_counts(harness):
    return [each.count for each in harness.events(e.Queued) if each.again_of]


@pytest.mark.parametrize(
    "commands",
    [
        [DRAIN_NODE],
        [replace(DRAIN_NODE, moves=False)],
        [
            quota("b"),
            SetPool("p", dedicated_to=("b",)),
            MoveNodes(node_ids=("n",), pool="p", running=DRAIN, timeout_ms=DEADLINE - SECOND),
        ],
    ],
)
def test_deadline_gives_notice_and_requeues(commands):
    harness = Harness(node("n", cpu=4), WORK, *commands)
    harness.advance(HOUR)
    assert notices(harness) == [(DEADLINE - GRACE, DEADLINE)]
    assert ends(harness) == [(DEADLINE, e.DRAINED)]
    assert requeued_counts(harness) == [1]


def test_rules_5_drain_without_notice_or_requeue():
    harness = Harness(node("n", cpu=4), WORK, DRAIN_NODE, rules=RULES_5)
    harness.advance(HOUR)
    assert not harness.events(e.Preempting, e.Queued)


@pytest.mark.parametrize("is_late", [False, True])
def test_drain_requeues_a_gang_as_a_whole(is_late):
    harness = Harness(
        node("n", cpu=4), node("m", cpu=4), replace(WORK, count=2, gang=True), DRAIN_NODE
    )
    if is_late:
        harness.submit_at(DEADLINE + SECOND, c.Tick())
    harness.advance(HOUR)
    assert requeued_counts(harness) == [2]


@pytest.mark.parametrize(
    "change", [c.Uncordon("n"), replace(DRAIN_NODE, deadline_ms=HOUR), node("spare", cpu=4)]
)
def test_drain_notice_is_withdrawn_when_the_work_can_continue(change):
    harness = Harness(node("n", cpu=4), WORK, DRAIN_NODE)
    harness.advance_and_submit(DEADLINE - 20 * SECOND, change)
    harness.advance(MINUTE)
    assert len(harness.events(e.Spared)) == 1
    assert harness.state.live_count() == 1
    assert requeued_counts(harness) == []


@pytest.mark.parametrize("loss", [c.RemoveNode("n", force=True), c.MarkLost("n")])
def test_work_on_a_node_that_is_gone_is_requeued(loss):
    gang = replace(WORK, count=2, gang=True)
    harness = Harness(c.SetQueue(lost_timeout_ms=MINUTE), node("n", cpu=8), gang, loss)
    harness.advance(HOUR)
    assert requeued_counts(harness) == [2]


@pytest.mark.parametrize(
    ("draw", "requeued"), [(allocate(cpu=4, reservation_id=1, lease_ttl_ms=HOUR), []), (WORK, [1])]
)
def test_cancelled_reservation_leaves_its_draws_a_grace_period(draw, requeued):
    shared = reserve("owner", cpu=8, start_ms=0, duration_ms=HOUR, shared_with=("a",))
    harness = Harness(node("n", cpu=8), quota("a", cpu=1), shared, draw)
    harness.submit_at(MINUTE, c.CancelReservation(1))
    quotas = harness.state.quotas
    assert not quotas.used[quotas.row("a")].any()
    assert (
        harness.submit(reserve("b", cpu=8, start_ms=2 * MINUTE, duration_ms=HOUR)).rejection is None
    )
    harness.advance(MINUTE)
    assert notices(harness) == [(MINUTE, MINUTE + GRACE)]
    assert ends(harness) == [(MINUTE + GRACE, e.RESERVATION_ENDED)]
    assert requeued_counts(harness) == requeued


@pytest.mark.parametrize("ends_ms", [MINUTE + GRACE // 2, MINUTE + GRACE])
def test_draw_that_finishes_in_its_grace_period_is_not_requeued(ends_ms):
    shared = reserve("owner", cpu=8, start_ms=0, duration_ms=HOUR, shared_with=("a",))
    draw = replace(WORK, duration_ms=ends_ms - SECOND)
    harness = Harness(node("n", cpu=8), quota("a", cpu=1), shared, draw)
    harness.submit_at(MINUTE, c.CancelReservation(1))
    harness.advance(MINUTE)
    assert notices(harness) == [(MINUTE, ends_ms)]
    assert ends(harness) == [(ends_ms, e.DURATION_ENDED)]
    assert requeued_counts(harness) == []


@pytest.mark.parametrize(
    ("removed", "last_end"),
    [("n", (SECOND + GRACE, e.PREEMPTED)), ("nm", (SECOND, e.NODE_REMOVED))],
)
def test_gang_that_loses_nodes_is_requeued_once_as_a_whole(removed, last_end):
    harness = Harness(node("n", cpu=4), node("m", cpu=4), replace(WORK, count=2, gang=True))
    harness.submit(*(c.RemoveNode(name, force=True) for name in removed))
    harness.advance(HOUR)
    assert ends(harness) == [(SECOND, e.NODE_REMOVED), last_end]
    assert requeued_counts(harness) == [2]


def test_drain_frees_no_other_node_whose_work_awaits_release():
    gang = allocate(cpu=4, count=2, gang=True, terms=PlacementSpec(await_release=True))
    harness = Harness(node("n", cpu=4), node("m", cpu=4), gang, DRAIN_NODE)
    harness.advance(HOUR)
    assert harness.values(e.Ended, "node_id") == ["n"]


def test_draw_of_a_cancelled_reservation_cannot_be_extended():
    harness = Harness(node("n", cpu=4), reserve(cpu=4, start_ms=0, duration_ms=HOUR))
    draw = harness.submit(allocate(cpu=4, reservation_id=1, lease_ttl_ms=MINUTE))
    harness.submit(c.CancelReservation(1))
    renew = c.Renew(draw.subject, draw.token, "a")
    assert harness.submit(renew).rejection is None
    assert code_of(harness.submit(replace(renew, extension_ms=HOUR))) == RESERVATION_NOT_OPEN


def test_operator_gives_notice_even_to_draws_without_a_lease():
    harness = Harness(
        node("n", cpu=4),
        reserve(cpu=4, start_ms=0, duration_ms=HOUR),
        allocate(cpu=4, reservation_id=1),
    )
    harness.submit(c.Terminate(1, "needed"), origin=c.Origin("operator"))
    assert notices(harness) == [(SECOND, SECOND + GRACE)]


def shortened():
    named = reserve(cpu=4, name="r", start_ms=SECOND, duration_ms=HOUR)
    harness = Harness(
        node("n", cpu=4), named, allocate(cpu=4, reservation="r", duration_ms=30 * MINUTE)
    )
    harness.submit(replace(named, duration_ms=DEADLINE - SECOND))
    return harness, named


def test_shortened_reservation_gives_notice():
    harness, _ = shortened()
    harness.advance(HOUR)
    assert notices(harness) == [(DEADLINE - GRACE, DEADLINE)]
    assert ends(harness) == [(DEADLINE, e.RESERVATION_ENDED)]


def test_restored_window_spares_its_draws():
    harness, named = shortened()
    harness.advance_and_submit(DEADLINE - SECOND, named)
    harness.advance(HOUR)
    assert ends(harness) == [(SECOND + 30 * MINUTE, e.DURATION_ENDED)]
