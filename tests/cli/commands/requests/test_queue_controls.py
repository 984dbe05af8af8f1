"""Durations and priorities, changed from the command line on a real replica."""

import json
from datetime import timedelta

import pytest

from raftalloc import Priority, Rejected, ResourceRequest


@pytest.fixture
def lab(cli):
    cli("node register box cpu=2")
    cli("quota set lab --default-duration 1h --max-duration 4h")


def queued_id(replica):
    request = ResourceRequest(agent_id="lab_1", resources={"cpu": 2}, wait=3600).to_message()
    return replica.run(replica.asynchronous.client.allocator.allocate(request)).queued.request_id


def test_handle_shows_the_default_end(lab, replica):
    with replica.acquire(cpu=1, agent_id="lab_1") as allocation:
        assert allocation.ends_at - allocation.granted_at == timedelta(hours=1)
        with pytest.raises(Rejected, match="at most 4h"):
            allocation.renew("4h")


def test_default_end_is_not_blamed_on_a_reservation(lab, cli):
    granted = json.loads(cli("submit cpu=1 --type lab --json").stdout)["granted"]
    assert int(granted["allocations"][0]["ends_ms"]) > 0
    assert not int(granted.get("imposed_end_ms", 0))


def test_longer_request_is_refused_until_the_limit_is_removed(lab, cli):
    assert "at most 4h" in cli("submit cpu=1 --type lab --duration 5h", 1).output
    assert "at most 4h" in cli("explain cpu=1 --type lab --duration 5h", 1).output
    cli("quota set lab --max-duration none")
    cli("submit cpu=1 --type lab --duration 5h")


def test_default_cannot_exceed_the_maximum(lab, cli):
    assert "--default-duration" in cli("quota set lab --default-duration 5h", 2).output


def test_priority_change_reorders_the_queue_and_is_audited(lab, cli, replica):
    cli("submit cpu=2 --type lab")
    first, second, third = (queued_id(replica) for _ in range(3))
    cli(f"queue prioritize {third} critical")
    replica.prioritize(first, Priority.LOW)
    rows = json.loads(cli("queue list --json").stdout)["rows"]
    assert [int(row["request"]["id"]) for row in rows] == [third, second, first]
    assert cli("audit log --json").stdout.count("Prioritized") == 2
    cli(f"allocation cancel {third}")
    assert "CRITICAL" in cli(f"allocation get {third} --json").stdout
