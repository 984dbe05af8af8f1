"""Which rules version a leader switches to, given the members' reports."""

from types import SimpleNamespace

import pytest

from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state.root import RULES_VERSION
from raftalloc.service.peers.rules_support import REPORT_SECONDS_MAX, RulesSupport
from tests.service.support.fakes import FakeClock

OLD, NEW = PREVIOUS_RULES, RULES_VERSION


def state(rules, *, index=9, paused_index=0):
    recovery = SimpleNamespace(paused_index=paused_index)
    return SimpleNamespace(rules_version=rules, index=index, recovery=recovery)


def one_of_three(clock=None, local=NEW, **reports):
    support = RulesSupport(clock or FakeClock(), "n1", local)
    support.members = lambda: ("n1", "n2", "n3")
    for name, version in reports.items():
        support.record(name, version)
    return support


def versions(switches):
    return [each.version for each in switches]


@pytest.mark.parametrize(
    ("reports", "stored", "expected"),
    [
        ({"n2": NEW}, 1, [OLD]),
        ({"n2": NEW}, OLD, []),
        ({"n2": NEW, "n3": OLD}, OLD, []),
        ({"n2": NEW, "n3": NEW, "local": OLD}, 7, [OLD]),
        ({"n2": NEW, "n3": NEW, "local": OLD}, NEW, []),
        ({"n2": NEW, "n3": NEW}, 1, [NEW]),
        ({"n2": NEW + 1, "n3": NEW + 1}, OLD, [NEW]),
        ({"n2": NEW, "n3": NEW, "removed": OLD}, OLD, [NEW]),
    ],
)
def test_existing_cluster_gets_the_version_that_all_members_support(reports, stored, expected):
    support = one_of_three(**reports)
    assert versions(support.first_switches(state(stored))) == expected
    assert versions(support.due_switches(state(stored))) == expected


@pytest.mark.parametrize(
    ("reports", "expected"), [({"n2": NEW}, NEW), ({"n2": OLD}, OLD), ({"local": OLD}, OLD)]
)
def test_new_cluster_waits_for_no_member(reports, expected):
    assert versions(one_of_three(**reports).first_switches(state(1, index=0))) == [expected]


def test_replica_that_is_stopped_for_a_rollback_no_longer_counts():
    clock = FakeClock()
    support = one_of_three(clock, n2=NEW)
    clock.now += REPORT_SECONDS_MAX + 0.1
    support.record("n3", NEW)
    assert support.members_without(NEW) == ["n2"]
    assert support.due_switches(state(OLD)) == []


def test_paused_cluster_can_still_roll_back():
    support = one_of_three(n2=NEW, n3=NEW)
    assert versions(support.first_switches(state(3, paused_index=5))) == [OLD]
    assert support.due_switches(state(OLD, paused_index=5)) == []
