"""The kinds of reservation, through the blocking manager."""

from datetime import timedelta

import pytest

from raftalloc import InvalidRequest, Rejected, ResourceRequest, SyncResourceManager
from tests.manager.reports import balanced
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path), timeout=WAIT_TIMEOUT_S) as manager:
        for node_id in ("n1", "n2"):
            manager.register_node(node_id, {"cpu": 8})
        yield manager


def test_rejection_reports_the_earliest_start(manager):
    first = manager.reserve_resources("a", "now", "1h", nodes="all")
    assert (first.node_id, first.node_ids, first.resources) == ("", ("n1", "n2"), {"cpu": 16})
    assert first.earliest_start is None
    rejected = manager.reserve_resources("b", "+10m", "1h", {"cpu": 1})
    assert (bool(rejected), rejected.id, rejected.earliest_start) == (False, 0, first.end_time)
    assert (rejected.node_ids, rejected.occurrences) == ((), ())
    assert manager.reserve_resources("b", "earliest", "1h", {"cpu": 1}).start_time == first.end_time
    assert manager.reserve_resources("c", "+10m", "1h", {"cpu": 99}).earliest_start is None


@pytest.mark.slow
def test_series_lists_its_occurrences(manager, caplog):
    manager.reserve_resources("busy", "now", "2d", nodes=2)
    series = manager.reserve_resources("w", duration="1h", resources={"cpu": 1}, cron="@daily")
    assert (series.state, series.start_time, series.end_time) == ("RECURRING", None, None)
    assert "RECURRING" in repr(series)
    first, *_, last = series.occurrences
    assert (first.reservation_id, first.code) == (0, "NO_CAPACITY")
    assert last.reservation_id > series.id
    assert last.start_time - first.start_time == timedelta(days=13)
    assert f"could not book its window at {first.start_time}" in caplog.text
    series.cancel()
    assert len(manager.run(manager.client.reservations.list()).reservations) == 1


def test_conditional_reservation_keeps_its_id(manager):
    reservation = manager.reserve_resources(
        "w", None, "1h", {"cpu": 2}, on_trigger="go", expires_after=60
    )
    reservation_id = reservation.id
    assert (reservation.state, reservation.start_time) == ("CONDITIONAL", None)
    assert reservation.expires_at is not None
    assert manager.trigger_reservations("go") == 1
    reservation.refresh()
    assert (reservation.id, reservation.state, reservation.expires_at) == (
        reservation_id,
        "OPEN",
        None,
    )
    assert reservation.end_time - reservation.start_time == timedelta(hours=1)
    request = ResourceRequest(agent_id="a", resources={"cpu": 2}, reservation_id=reservation.id)
    assert manager.allocate_resources(request)
    with pytest.raises(Rejected, match="no reservation is waiting"):
        manager.trigger_reservations("go")
    reservation.cancel()
    assert manager.allocations_of("a") == []


@pytest.mark.parametrize("by", ["team", "agent_type"])
def test_idle_reserved_time_is_charged_to_the_owner(manager, by):
    manager.set_quota("owner", {"cpu": 4})
    reservation = manager.reserve_resources(
        "w", None, None, {"cpu": 2}, agent_type="owner", nodes=2, standing=True, shared_with=["web"]
    )
    assert (reservation.end_time, reservation.shared_with) == (None, ("web",))
    assert "no end" in repr(reservation)
    manager.allocate_resources(ResourceRequest(agent_id="web_1", resources={"cpu": 1})).release()
    reservation.cancel()
    report = manager.usage_report(by=by, rates={"cpu": 3600})
    assert balanced(report)
    (idle,) = (line for line in report.lines if line.account == "reserved")
    assert idle.group == "owner"
    assert report.costs["owner", "reserved"] > 0


@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"start_time": "+1h", "duration": 60, "nodes": 0}, "nodes"),
        ({"start_time": "+1h", "duration": 60, "nodes": True}, "nodes"),
        ({"start_time": "+1h", "duration": 60, "cron": ""}, "cron"),
        ({"start_time": "+1h", "duration": 60, "shared_with": "audit"}, "shared_with"),
        ({"start_time": "+1h", "duration": 60, "on_trigger": "a"}, "start_time"),
        ({"start_time": "+1h", "duration": 60, "expires_after": 60}, "expires_after"),
        ({"start_time": "+1h"}, "duration"),
        ({"duration": 60}, "start_time"),
        ({"duration": 60, "standing": True}, "duration"),
        ({"duration": 60, "on_trigger": "a", "on_workflow_start": "b"}, "on_trigger"),
        ({"standing": True, "resources": None}, "resources"),
    ],
)
def test_bad_argument_is_named(manager, options, field):
    with pytest.raises(InvalidRequest) as error:
        manager.reserve_resources("w", **{"resources": {"cpu": 1}, **options})
    assert error.value.field == field
