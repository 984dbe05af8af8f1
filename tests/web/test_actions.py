"""The arguments of the UI's actions."""

import asyncio
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1 import admin_pb2, fleet_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.web import actions


@pytest.mark.parametrize(
    ("arguments", "utc_time"),
    [
        pytest.param({"start": "2099-01-09 08:00"}, "08:00", id="no zone"),
        pytest.param({"start": "2099-01-09 08:00", "zone": "Asia/Kolkata"}, "02:30", id="zone"),
        pytest.param({"start": "2099-01-09T08:00Z", "zone": "Asia/Kolkata"}, "08:00", id="Z"),
    ],
)
def test_start_of_maintenance_is_utc_unless_a_zone_is_given(arguments, utc_time):
    client = AsyncMock()
    client.admin.status.return_value = admin_pb2.StatusResponse()
    client.fleet.list_nodes.return_value = fleet_pb2.ListNodesResponse()
    client.fleet.drain.return_value = fleet_pb2.NodeChangeResponse()
    booked = asyncio.run(
        actions.run(client, "drain", {"node_id": "n", "duration": "1h", **arguments})
    )
    assert f"{datetime.fromtimestamp(booked['start_ms'] / 1000, UTC):%H:%M}" == utc_time


def preview(**arguments):
    """Preview a drain at 19:37 on 4 January 2099 in Los Angeles."""
    client = AsyncMock()
    now_ms = int(datetime(2099, 1, 5, 3, 37, tzinfo=UTC).timestamp() * 1000)
    client.admin.status.return_value = admin_pb2.StatusResponse(clock_ms=now_ms)
    client.fleet.list_nodes.return_value = fleet_pb2.ListNodesResponse()
    arguments |= {"node_id": "n", "zone": "America/Los_Angeles"}
    return asyncio.run(actions.run(client, "preview_drain", arguments))


@pytest.mark.parametrize(
    ("text", "utc_time"),
    [("30m", "05 04:07"), ("Tomorrow", "05 08:00"), ("2099-01-05 18:00", "06 02:00")],
)
def test_deadline_and_start_are_read_in_the_zone_of_the_browser(text, utc_time):
    window = preview(start=text, duration="18:00")
    assert window["duration_ms"] == 18 * 60_000
    assert window["start_ms"] == preview(deadline=text)["deadline_ms"]
    assert f"{datetime.fromtimestamp(window['start_ms'] / 1000, UTC):%d %H:%M}" == utc_time


@pytest.mark.parametrize("text", ["18:00", "6:00:00", "18", "1-12", "today"])
def test_ambiguous_or_past_deadline_is_refused(text):
    with pytest.raises(InvalidRequest, match="deadline"):
        preview(deadline=text)
