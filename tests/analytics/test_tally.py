"""Counting grants, ends and rejections from events."""

from raftalloc.analytics.tally import Tally
from raftalloc.core.model.commands import HIGH, LOW
from raftalloc.core.model.events import (
    DEADLINE,
    DURATION_ENDED,
    EventRecord,
    LeaderTook,
    NodeRegistered,
    NodeRemoved,
    QuotaSet,
    Refused,
    Withdrawn,
)
from tests.analytics.sample_events import ended, granted


def tally_of(*blocks, counts=()):
    tally = Tally()
    node = NodeRegistered("n1", False, (("cpu", 4000), ("gpu", 1000)), ("T4",), (), True)
    tally.add(0, [EventRecord(node, 0)])
    for at_ms, events in blocks:
        tally.add(at_ms, [EventRecord(event, 0) for event in events], counts)
    return tally


def test_array_members_are_counted_individually():
    members = [granted(number, request_id=1) for number in (1, 2, 3)]
    tally = tally_of((10, members))
    assert (tally.placed, tally.live, tally.waits.count(LOW)) == (3, 3, 3)
    assert tally.usage.used == {"cpu": 3000, "gpu": 1500}


def test_gang_members_of_different_sizes_keep_their_own_demand():
    launcher = granted(1, request_id=1, demand=(("cpu", 100),))
    worker = granted(2, request_id=1, demand=(("cpu", 2000),))
    assert tally_of((10, [launcher, worker])).usage.used == {"cpu": 2100}


def test_interleaved_requests_are_counted_separately():
    events = [
        granted(1, request_id=1, waited_ms=5),
        granted(2, request_id=1, waited_ms=5),
        granted(3, request_id=3, priority=HIGH, waited_ms=5, demand=(("cpu", 1),)),
        granted(4, request_id=1, waited_ms=9),
    ]
    tally = tally_of((10, events))
    assert (tally.waits.count(LOW), tally.waits.count(HIGH)) == (3, 1)
    assert tally.waits.quantile_ms(LOW, 99) == 9
    assert tally.usage.used == {"cpu": 3001, "gpu": 1500}


def test_end_between_grants_releases_its_own_demand():
    tally = tally_of((10, [granted(1), ended(1), granted(2)]), (20, [ended(2)]))
    assert (tally.placed, tally.live) == (2, 0)
    assert tally.ended == {DURATION_ENDED: 2}
    assert set(tally.usage.used.values()) == {0}


def test_end_of_an_unknown_allocation_is_ignored():
    tally = tally_of((10, [ended(77)]))
    assert (tally.ended, tally.live) == ({}, 0)


def test_rejected_array_counts_all_its_members():
    refusal = Refused("UNSATISFIABLE", "", "cpu", ())
    assert tally_of((10, [refusal]), counts=[283]).rejected == {"UNSATISFIABLE": 283}
    assert tally_of((10, [refusal])).rejected == {"UNSATISFIABLE": 1}


def test_withdrawals_are_counted_by_reason():
    assert tally_of((10, [Withdrawn(1, DEADLINE, 4, "a", "w")])).withdrawn == {DEADLINE: 4}


def test_preemptions_are_counted():
    tally = tally_of((10, [granted(1)]), (20, [ended(1, "PREEMPTED")]))
    assert tally.preempted == 1


def test_leader_changes_and_node_removals_are_tracked():
    tally = tally_of((10, [LeaderTook("r2", 300), QuotaSet("a", "", (), True), NodeRemoved("n1")]))
    assert tally.leaders == 1
    assert tally.usage.kinds() == []


def test_ids_without_a_grant_event_are_counted_as_missing():
    assert tally_of((10, [granted(1), granted(2)])).count_missing(range(1, 5)) == 2
