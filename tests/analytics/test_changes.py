"""Allocation events become usage changes."""

from raftalloc.analytics.changes import UsageChange, UsageStream
from raftalloc.core.model.events import NodeRemoved, Resized
from tests.analytics.sample_events import ended, granted

SMALL, LARGE = (("cpu", 1),), (("cpu", 3),)
RESIZED = Resized(1, LARGE, ("n1",), (), "a", "w", "n1")


def test_each_change_starts_from_the_previous_demand():
    stream = UsageStream()
    assert [stream.apply(event) for event in (granted(1, demand=SMALL), RESIZED, ended(1))] == [
        UsageChange(1, "a", (), SMALL, ("n1",)),
        UsageChange(1, "a", SMALL, LARGE, ("n1",)),
        UsageChange(1, "a", LARGE, (), ()),
    ]
    assert not stream.live


def test_a_seeded_allocation_ends_once():
    stream = UsageStream()
    stream.seed(1, SMALL, "b")
    assert stream.apply(ended(1)) == UsageChange(1, "b", SMALL, (), ())
    assert stream.apply(ended(1)) is None


def test_a_resize_of_an_unknown_allocation_has_no_agent_type():
    assert UsageStream().apply(RESIZED) == UsageChange(1, None, (), LARGE, ("n1",))


def test_other_events_cause_no_change():
    assert UsageStream().apply(NodeRemoved("n1")) is None
