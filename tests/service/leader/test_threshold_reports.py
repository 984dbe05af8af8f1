"""Damping of load reports does not hide or invent a threshold crossing."""

import pytest

from raftalloc.core.model.commands import SetQueue
from raftalloc.service.leader import heartbeats
from tests.core.support.commands import node
from tests.core.support.harness import Harness


@pytest.fixture
def cluster():
    cluster = Harness()
    cluster.submit_at(1, SetQueue(cpu_threshold=78), node("a", cpu=1), node("b", cpu=1))
    return cluster


def test_only_crossings_bypass_damping(cluster):
    reports, logged = heartbeats.LoadReports(), []
    for step, share in enumerate((779, 780, 781, 990, 703, 702, 100)):
        reports.record(cluster.state, 1, "a", {"cpu": share})
        for command in reports.pop_due(cluster.state, step * heartbeats.FLUSH_INTERVAL_SECONDS):
            cluster.submit_at(1, command)
            logged.append((share, bool(cluster.state.fleet.throttled)))
    assert logged == [(779, False), (781, True), (702, False)]


def test_threshold_crossings_are_logged_first(cluster, monkeypatch):
    monkeypatch.setattr(heartbeats, "REPORTS_MAX", 1)
    reports = heartbeats.LoadReports()
    reports.record(cluster.state, 1, "a", {"cpu": 100})
    reports.record(cluster.state, 1, "b", {"cpu": 900})
    logged = [each for now in (0, 60) for each in reports.pop_due(cluster.state, now)]
    assert [each.node_id for each in logged] == ["b", "a"]
