"""A workflow counts as live only for some minutes after its last API call."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1.rollups_pb2 import RollupsResponse
from raftalloc.web.workflows import describe_calls

MINUTE_MS = 60_000
HOUR_START_MS = 500_000 * 60 * MINUTE_MS


@pytest.mark.parametrize(("minutes_ago", "is_calling"), [(0, True), (5, True), (7, False)])
def test_workflow_stops_calling_some_minutes_after_its_last_call(minutes_ago, is_calling):
    call_ms = HOUR_START_MS + 10 * MINUTE_MS
    now_ms = call_ms + minutes_ago * MINUTE_MS

    def read(request):
        row = {"start_ms": call_ms - call_ms % request.step_ms}
        return RollupsResponse(rows=[row], until_ms=now_ms)

    client = AsyncMock()
    client.usage.rollups.side_effect = read
    found = asyncio.run(describe_calls(client, {"workflow_id": "w", "from_ms": 1}))
    assert found == {"first_ms": call_ms, "last_ms": call_ms + MINUTE_MS, "is_calling": is_calling}
