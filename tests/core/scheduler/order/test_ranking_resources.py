"""The example "Two teams and one database" in the docstring of `ranking_resources`."""

import pytest

from raftalloc.core.model.events import Granted
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from tests.core.fairshare.support import job, order
from tests.core.support.commands import node, provider
from tests.core.support.harness import Harness

TASK = {"cpu": 1, "db_connections": 1}


@pytest.fixture
def harness():
    """All connections are in use, and only `etl` waits."""
    fleet = node("box", cpu=200), provider("pg", db_connections=4)
    return Harness(*fleet, job("audit_1", cpu=120, db_connections=1), *[job("etl_1", **TASK)] * 4)


def test_database_does_not_count_while_one_team_waits(harness):
    assert not resource_index.current(harness.state).contest.counted


def test_two_teams_rank_by_their_shares_of_the_database(harness):
    harness.submit(job("audit_1", **TASK))
    assert order(harness) == ["audit_1", "etl_1"]


def test_freed_connection_goes_to_the_smaller_share(harness):
    harness.submit(job("audit_1", **TASK))
    harness.release(2)
    assert [grant.agent_type for grant in harness.last_events(Granted)] == ["audit"]


def test_release_counts_both_supplies_again(harness, monkeypatch):
    harness.submit(job("audit_1", **TASK))
    index = resource_index.current(harness.state)
    (profile,) = index.live
    seen = []

    def record(times, select_tight=resource_index.select_tight):
        seen.append(times[:, profile.number].tolist())
        return select_tight(times)

    monkeypatch.setattr(resource_index, "select_tight", record)
    harness.release(2)
    assert seen[0] == [78, 1]
