"""The arguments of the UI's actions."""

import asyncio
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1 import admin_pb2, fleet_pb2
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
    client.fleet.drain.return_value = fleet_pb2.NodeChangeResponse()
    booked = asyncio.run(actions._drain(client, {"node_id": "n", "duration": "1h", **arguments}))
    assert f"{datetime.fromtimestamp(booked['start_ms'] / 1000, UTC):%H:%M}" == utc_time
